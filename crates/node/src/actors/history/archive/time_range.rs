//! Reads a time range of the archive for a query. It fetches only the parts of each block that the
//! query needs, and decodes one block at a time.

use std::ops::Range;

use leasehold_core::id::{FeatureId, TenantId};
use leasehold_core::usage::history::{HistoryBlock, LocationFilter, MinuteRecord, TenantColumns};
use leasehold_proto::v1::HistoryDetail;
use leasehold_storage::StorageError;

use super::{
    HistoryArchive, MINUTE_RETENTION_S, MINUTE_S, MINUTES_PER_QUARTER, Resolution, unpack,
};

/// A block, and the times of its slots.
#[derive(Debug)]
pub(crate) struct TimedBlock {
    /// When each slot began, in seconds since 1970. `None`: the slot was not asked for.
    pub(crate) slot_starts_s: Vec<Option<u64>>,
    pub(crate) slot_minutes: u64,
    pub(crate) block: HistoryBlock,
}

impl HistoryArchive {
    /// The time from which minutes are retained. Before it, there are only quarters.
    pub(crate) fn minute_retention_start_s(now_s: u64) -> u64 {
        now_s.saturating_sub(MINUTE_RETENTION_S).next_multiple_of(Resolution::Quarter.seconds())
    }

    /// Reads the blocks of a time range, the oldest first: minutes as far back as they are
    /// retained, and quarters before that.
    pub(crate) fn read<'a>(
        &'a self,
        range_s: Range<u64>,
        now_s: u64,
        features: &'a [FeatureId],
        locations: LocationFilter,
        detail: HistoryDetail,
    ) -> impl Iterator<Item = Result<TimedBlock, StorageError>> + use<'a> {
        self.read_timed(range_s, now_s, move |resolution, number| {
            self.read_block(resolution, number, features, locations, detail)
        })
    }

    /// Like [`HistoryArchive::read`], but only the use of one tenant, or of all. It may return more
    /// than these features.
    pub(crate) fn read_tenants<'a>(
        &'a self,
        range_s: Range<u64>,
        now_s: u64,
        tenant: Option<TenantId>,
        features: &'a [FeatureId],
    ) -> impl Iterator<Item = Result<TimedBlock, StorageError>> + use<'a> {
        self.read_timed(range_s, now_s, move |resolution, number| {
            self.read_tenant_block(resolution, number, tenant, features)
        })
    }

    /// The open minute as a block with one slot. `None`: the archive has that minute already.
    pub(crate) fn open_block(
        &self,
        minute: &MinuteRecord,
        range_s: &Range<u64>,
    ) -> Option<TimedBlock> {
        if minute.number == self.newest_minute {
            return None;
        }
        let mut block = HistoryBlock::new(1);
        block.set(0, &minute.record);
        let start_s = Some(minute.number * MINUTE_S).filter(|start_s| range_s.contains(start_s));
        Some(TimedBlock { slot_starts_s: vec![start_s], slot_minutes: 1, block })
    }

    fn read_timed(
        &self,
        range_s: Range<u64>,
        now_s: u64,
        read_block: impl Fn(Resolution, u64) -> Result<HistoryBlock, StorageError>,
    ) -> impl Iterator<Item = Result<TimedBlock, StorageError>> {
        // A quarter is downsampled only when a minute of a later quarter arrives. So the newest
        // quarter exists only as minutes, however old it is.
        let newest_quarter_s =
            self.newest_minute / MINUTES_PER_QUARTER * Resolution::Quarter.seconds();
        let minutes_from_s = Self::minute_retention_start_s(now_s).min(newest_quarter_s);
        let spans_s = [
            (Resolution::Quarter, range_s.start..range_s.end.min(minutes_from_s)),
            (Resolution::Minute, range_s.start.max(minutes_from_s)..range_s.end),
        ];
        let blocks = spans_s.into_iter().flat_map(|(resolution, span_s)| {
            self.block_numbers(resolution).filter_map(move |number| {
                Some((resolution, number, requested_slot_starts_s(resolution, number, &span_s)?))
            })
        });
        blocks.map(move |(resolution, number, slot_starts_s)| {
            Ok(TimedBlock {
                slot_starts_s,
                slot_minutes: resolution.seconds() / MINUTE_S,
                block: read_block(resolution, number)?,
            })
        })
    }

    /// Reads a block with these features, or with all features if the list is empty. It has no tenants.
    fn read_block(
        &self,
        resolution: Resolution,
        number: u64,
        features: &[FeatureId],
        locations: LocationFilter,
        detail: HistoryDetail,
    ) -> Result<HistoryBlock, StorageError> {
        let mut parts = if detail == HistoryDetail::Shortages {
            self.scan_parts(resolution, number, HistoryBlock::SHORTAGE_PREFIX)?
        } else if features.is_empty() {
            self.scan_names(resolution, number, ""..TenantColumns::PREFIX)?
        } else {
            self.read_named_parts(resolution, number, HistoryBlock::part_names(features))?
        };
        if detail == HistoryDetail::Capacity {
            let names = HistoryBlock::capacity_part_names(features);
            parts.extend(self.read_named_parts(resolution, number, names)?);
        }
        Ok(unpack(resolution, number, locations, &parts))
    }

    fn read_tenant_block(
        &self,
        resolution: Resolution,
        number: u64,
        tenant: Option<TenantId>,
        features: &[FeatureId],
    ) -> Result<HistoryBlock, StorageError> {
        let parts = match tenant {
            None => self.scan_parts(resolution, number, TenantColumns::PREFIX)?,
            Some(tenant) => {
                let names = TenantColumns::part_names(tenant, features);
                let mut parts = self.read_named_parts(resolution, number, names)?;
                if features.is_empty() {
                    let prefix = TenantColumns::prefix_of(tenant);
                    parts.extend(self.scan_parts(resolution, number, &prefix)?);
                }
                parts
            }
        };
        Ok(unpack(resolution, number, LocationFilter::WholeCluster, &parts))
    }

    fn read_named_parts(
        &self,
        resolution: Resolution,
        number: u64,
        names: impl Iterator<Item = String>,
    ) -> Result<Vec<(String, Vec<u8>)>, StorageError> {
        let mut parts = Vec::new();
        for name in names {
            let part = self.store.get(&resolution.key(number, &name))?;
            parts.extend(part.map(|part| (name, part)));
        }
        Ok(parts)
    }
}

/// When each slot of a block began, if that was within `span_s`. `None`: no slot did.
fn requested_slot_starts_s(
    resolution: Resolution,
    number: u64,
    span_s: &Range<u64>,
) -> Option<Vec<Option<u64>>> {
    let slots = number * resolution.slots_per_block()..(number + 1) * resolution.slots_per_block();
    let starts_s = slots.map(|slot| slot * resolution.seconds());
    let requested = starts_s.map(|start_s| span_s.contains(&start_s).then_some(start_s));
    requested.clone().any(|start_s| start_s.is_some()).then(|| requested.collect())
}
