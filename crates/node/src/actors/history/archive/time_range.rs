//! Reads a time range of the archive for a query. It fetches only the parts of each block that the
//! query needs, and decodes one block at a time.

use std::ops::Range;

use leasehold_core::id::{FeatureId, TenantId};
use leasehold_core::usage::history::{HistoryBlock, LocationFilter, MinuteRecord, TenantColumns};
use leasehold_proto::v1::HistoryDetail;
use leasehold_storage::StorageError;

use super::{
    HistoryArchive, MINUTE_RETENTION_S, MINUTE_S, MINUTES_PER_QUARTER, Resolution,
    names_with_prefix, read_parts, unpack,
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
    /// retained, and quarters before that. They have these features, or all if the list is empty, and
    /// no tenants.
    pub(crate) fn read<'a>(
        &'a self,
        range_s: Range<u64>,
        now_s: u64,
        features: &[FeatureId],
        locations: LocationFilter,
        detail: HistoryDetail,
    ) -> impl Iterator<Item = Result<TimedBlock, StorageError>> + use<'a> {
        self.read_timed(range_s, now_s, feature_part_names(features, detail), locations)
    }

    /// Like [`HistoryArchive::read`], but only the use of one tenant, or of all. It may return more
    /// than these features.
    pub(crate) fn read_tenants<'a>(
        &'a self,
        range_s: Range<u64>,
        now_s: u64,
        tenant: Option<TenantId>,
        features: &[FeatureId],
    ) -> impl Iterator<Item = Result<TimedBlock, StorageError>> + use<'a> {
        let name_ranges = tenant_part_names(tenant, features);
        self.read_timed(range_s, now_s, name_ranges, LocationFilter::WholeCluster)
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
        mut name_ranges: Vec<Range<String>>,
        locations: LocationFilter,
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
        // In this order, the cursor reads neighboring parts, and skips missing ones, without a seek.
        name_ranges.sort_by(|left, right| left.start.cmp(&right.start));
        let mut cursor = self.store.cursor();
        blocks.map(move |(resolution, number, slot_starts_s)| {
            let parts = read_parts(&mut cursor, resolution, number, &name_ranges)?;
            Ok(TimedBlock {
                slot_starts_s,
                slot_minutes: resolution.seconds() / MINUTE_S,
                block: unpack(resolution, number, locations, &parts),
            })
        })
    }
}

fn feature_part_names(features: &[FeatureId], detail: HistoryDetail) -> Vec<Range<String>> {
    if detail == HistoryDetail::Shortages {
        return vec![names_with_prefix(HistoryBlock::SHORTAGE_PREFIX)];
    }
    if features.is_empty() {
        let before_tenants = String::new()..TenantColumns::PREFIX.to_owned();
        return vec![before_tenants];
    }
    let mut names = Vec::from_iter(HistoryBlock::part_names(features));
    if detail == HistoryDetail::Capacity {
        names.extend(HistoryBlock::capacity_part_names(features));
    }
    names.into_iter().map(only_name).collect()
}

fn tenant_part_names(tenant: Option<TenantId>, features: &[FeatureId]) -> Vec<Range<String>> {
    let Some(tenant) = tenant else { return vec![names_with_prefix(TenantColumns::PREFIX)] };
    let all_features =
        features.is_empty().then(|| names_with_prefix(&TenantColumns::prefix_of(tenant)));
    TenantColumns::part_names(tenant, features).map(only_name).chain(all_features).collect()
}

fn only_name(name: String) -> Range<String> {
    let next_name = format!("{name}\0");
    name..next_name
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
