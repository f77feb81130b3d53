//! Reads a time range of the archive for a query. It fetches only the parts of each block that the
//! query needs, and decodes one block at a time.

use std::ops::Range;

use leasehold_ledger::id::{FeatureId, TenantId};
use leasehold_storage::{HistoryCursor, StorageError};
use leasehold_wire::v1::HistoryDetail;

use super::header::{BlockHeader, HeaderLookup};
use super::{
    HistoryArchive, MINUTE_RETENTION_S, MINUTE_S, MINUTES_PER_QUARTER, Resolution, as_slot,
    names_with_prefix, only_name, replace_malformed, visit_parts,
};
use crate::{HistoryBlock, LocationFilter, MinuteRecord, TenantColumns};

/// A block, and the times of its slots.
#[derive(Debug)]
pub(crate) struct TimedBlock {
    /// When each slot began, in seconds since 1970. `None`: the slot was not asked for.
    pub(crate) slot_starts_s: Vec<Option<u64>>,
    pub(crate) slot_minutes: u64,
    pub(crate) block: HistoryBlock,
}

/// The parts of each block that a query needs.
struct PartSelection {
    /// Each has one name. In ascending order, the cursor reads neighboring parts, and skips missing
    /// ones, without a seek.
    single_names: Vec<Range<String>>,
    more_names: Option<Range<String>>,
    locations: LocationFilter,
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
        self.read_timed(range_s, now_s, PartSelection::of_features(features, detail, locations))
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
        self.read_timed(range_s, now_s, PartSelection::of_tenants(tenant, features))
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
        selection: PartSelection,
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
            self.headers(resolution).filter_map(move |(number, header)| {
                let slot_starts_s = requested_slot_starts_s(resolution, number, &span_s)?;
                Some((resolution, number, header, slot_starts_s))
            })
        });
        let mut cursor = self.store.cursor();
        blocks.map(move |(resolution, number, header, slot_starts_s)| {
            let block = selection.read(&mut cursor, resolution, number, header)?;
            Ok(TimedBlock { slot_starts_s, slot_minutes: resolution.seconds() / MINUTE_S, block })
        })
    }
}

impl PartSelection {
    fn new(
        mut single_names: Vec<String>,
        more_names: Option<Range<String>>,
        locations: LocationFilter,
    ) -> Self {
        single_names.sort();
        Self {
            single_names: single_names.into_iter().map(only_name).collect(),
            more_names,
            locations,
        }
    }

    fn of_features(
        features: &[FeatureId],
        detail: HistoryDetail,
        locations: LocationFilter,
    ) -> Self {
        if detail == HistoryDetail::Shortages {
            let shortages = names_with_prefix(HistoryBlock::SHORTAGE_PREFIX);
            return Self::new(Vec::new(), Some(shortages), locations);
        }
        if features.is_empty() {
            let before_tenants = String::new()..TenantColumns::PREFIX.to_owned();
            return Self::new(Vec::new(), Some(before_tenants), locations);
        }
        let mut names = Vec::from_iter(HistoryBlock::part_names(features));
        if detail == HistoryDetail::Capacity {
            names.extend(HistoryBlock::capacity_part_names(features));
        }
        Self::new(names, None, locations)
    }

    fn of_tenants(tenant: Option<TenantId>, features: &[FeatureId]) -> Self {
        let locations = LocationFilter::WholeCluster;
        let Some(tenant) = tenant else {
            return Self::new(
                Vec::new(),
                Some(names_with_prefix(TenantColumns::PREFIX)),
                locations,
            );
        };
        let all_features =
            features.is_empty().then(|| names_with_prefix(&TenantColumns::prefix_of(tenant)));
        Self::new(TenantColumns::part_names(tenant, features).collect(), all_features, locations)
    }

    /// Decodes the selected parts of one block, from its header or else from the disk.
    fn read(
        &self,
        cursor: &mut HistoryCursor<'_>,
        resolution: Resolution,
        number: u64,
        header: &BlockHeader,
    ) -> Result<HistoryBlock, StorageError> {
        let mut block = HistoryBlock::new(as_slot(resolution.slots_per_block()));
        let mut decoded = Ok(());
        let mut add_part = |name: &str, part: &[u8]| {
            decoded = decoded.and_then(|()| block.add_part(self.locations, name, part));
        };
        let mut on_disk = Vec::new();
        for names in &self.single_names {
            match header.look_up(&names.start) {
                HeaderLookup::Found(part) => add_part(&names.start, part),
                HeaderLookup::Missing => {}
                HeaderLookup::Unknown => on_disk.push(names),
            }
        }
        on_disk.extend(&self.more_names);
        visit_parts(cursor, resolution, number, on_disk, add_part)?;
        Ok(decoded.map_or_else(|error| replace_malformed(resolution, number, error), |()| block))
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
