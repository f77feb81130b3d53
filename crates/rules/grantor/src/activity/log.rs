//! A node's activity log: a bounded ring of segments in memory. Each segment begins with a snapshot,
//! like the key frame of a video, so a reader can start at any of them.
//!
//! A grant costs one fingerprint. Changes of one pool within a millisecond share an entry.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use leasehold_ledger::id::{CheckoutId, Epoch, PoolId, ProcessId};
use leasehold_ledger::time::Moment;
use leasehold_messages::activity::{
    Activity, ActivityCursor, ActivityPage, ActivityRequest, ActivitySnapshot, CallKey, LeftCall,
    MIN_OUTAGE_S, MovedCall, NodeStanding,
};

/// Enough for an hour at 50 calls a second, which bridges most times without a leader.
const MAX_LOG_BYTES: usize = 12 << 20;
const SEGMENT_BYTES: usize = 64 << 10;
/// Engines wait while a page is copied, which takes a fraction of a millisecond.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// The size of a call's record with its names.
const CALL_RECORD_BYTES: usize = 400;
/// Grants within this time share an entry.
const GRANTS_INTERVAL_MS: u64 = 50;

#[derive(Debug, Default)]
pub struct ActivityLog {
    /// Oldest first. Empty until the first entry.
    segments: VecDeque<Segment>,
    bytes: usize,
    started_at: Moment,
    next_number: u64,
    /// Entries below this number may have been read, so they must not change.
    sealed_below: u64,
    pools: BTreeMap<PoolId, PoolLevel>,
    grants_entry: Option<u64>,
    standing: NodeStanding,
    /// If `standing` is not confirmed by then, the process has stood still.
    standing_expires_at: Moment,
    leased_since: Moment,
    service: Service,
    pub(crate) logged_stop: Option<Epoch>,
}

/// Whether the node serves callers. `began_at` spans gaps that are too short for an outage.
#[derive(Clone, Copy, Debug, Default)]
enum Service {
    #[default]
    NotBegun,
    Running {
        began_at: Moment,
        resumed_at: Moment,
    },
    Ended {
        began_at: Moment,
        ended_at: Moment,
    },
}

impl Service {
    fn next(self, at: Moment, is_serving: bool) -> Self {
        match (self, is_serving) {
            (Self::Ended { began_at, ended_at }, true)
                if at.since(ended_at) < MIN_OUTAGE_S * 1_000 =>
            {
                Self::Running { began_at, resumed_at: at }
            }
            (Self::NotBegun | Self::Ended { .. }, true) => {
                Self::Running { began_at: at, resumed_at: at }
            }
            (Self::Running { began_at, .. }, false) => Self::Ended { began_at, ended_at: at },
            (Self::Running { .. }, true) | (Self::NotBegun | Self::Ended { .. }, false) => self,
        }
    }

    fn changed_at(self) -> Moment {
        match self {
            Self::NotBegun => Moment::default(),
            Self::Running { resumed_at: at, .. } | Self::Ended { ended_at: at, .. } => at,
        }
    }
}

#[derive(Debug)]
struct Segment {
    first_number: u64,
    snapshot: ActivitySnapshot,
    entries: Vec<(u64, Activity)>,
    bytes: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct PoolLevel {
    units: u64,
    /// The number of the pool's newest entry.
    entry: Option<u64>,
}

impl ActivityLog {
    pub(crate) fn in_use(&self, pool: PoolId) -> u64 {
        self.pools.get(&pool).map_or(0, |level| level.units)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Whether the lease has been valid without a break since `moment`.
    pub(crate) fn is_leased_since(&self, moment: Moment) -> bool {
        self.standing.is_leased && self.leased_since <= moment
    }

    /// Changes a pool's units in use, and returns the new number.
    pub fn change_in_use(
        &mut self,
        now: Moment,
        pool: PoolId,
        change: impl FnOnce(u64) -> u64,
    ) -> u64 {
        let PoolLevel { units, mut entry } = self.pools.get(&pool).copied().unwrap_or_default();
        let units = change(units);
        let activity = Activity::InUse { pool, units };
        match self.open_entry(entry).filter(|(at_ms, _)| *at_ms == now.0) {
            Some((_, earlier)) => *earlier = activity,
            None => entry = Some(self.push(now, activity)),
        }
        self.pools.insert(pool, PoolLevel { units, entry });
        units
    }

    pub(crate) fn record_grant(&mut self, now: Moment, request: CallKey, checkout: CheckoutId) {
        match self.open_entry(self.grants_entry) {
            Some((at_ms, Activity::Granted { first_checkout, requests }))
                if first_checkout.after(requests.len()) == checkout
                    && now.0 < *at_ms + GRANTS_INTERVAL_MS =>
            {
                requests.push(request);
                self.add_bytes(size_of::<CallKey>());
            }
            Some(_) | None => {
                let granted =
                    Activity::Granted { first_checkout: checkout, requests: vec![request] };
                self.grants_entry = Some(self.push(now, granted));
            }
        }
    }

    /// Records what the node may do. Call this again before `expires_at`.
    pub fn confirm_standing(&mut self, now: Moment, standing: NodeStanding, expires_at: Moment) {
        self.expire_standing(now);
        self.standing_expires_at = expires_at;
        self.set_standing(now, standing);
    }

    pub(crate) fn drop_calls(&mut self, now: Moment) {
        self.set_standing(now, NodeStanding::default());
        if self.pools.values().any(|level| level.units > 0) {
            self.push(now, Activity::CallsDropped);
        }
        self.pools.clear();
    }

    /// Records a planned stop. `calls` are all that are in use, or `None` if they are too many.
    pub(crate) fn record_stop(&mut self, now: Moment, epoch: Epoch, calls: Option<Vec<LeftCall>>) {
        if calls.is_none() {
            self.drop_calls(now);
        }
        self.push(now, Activity::Stopped { epoch, calls: calls.unwrap_or_default() });
        self.logged_stop = Some(epoch);
        self.pools.clear();
    }

    /// Appends an entry, and returns its number.
    pub(crate) fn push(&mut self, now: Moment, activity: Activity) -> u64 {
        self.expire_standing(now);
        if self.segments.back().is_none_or(Segment::is_full) {
            self.begin_segment(now);
        }
        self.add_bytes(estimate_bytes(&activity));
        if let Some(segment) = self.segments.back_mut() {
            segment.entries.push((now.0, activity));
        }
        self.next_number += 1;
        self.next_number - 1
    }

    pub fn read(
        &mut self,
        now: Moment,
        process: ProcessId,
        request: &ActivityRequest,
    ) -> ActivityPage {
        self.expire_standing(now);
        if self.segments.is_empty() {
            self.begin_segment(now);
        }
        self.sealed_below = self.next_number;
        let cursor = request.cursor.filter(|cursor| cursor.process == process);
        let wanted = cursor.map_or(0, |cursor| cursor.next.min(self.next_number));
        // A segment that begins at the cursor has a snapshot from after the time that is recorded.
        let needed = if request.needs_snapshot { wanted.saturating_sub(1) } else { wanted };
        let index = self.segments.partition_point(|segment| segment.first_number <= needed);
        let is_continued = cursor.is_some() && index > 0 && !request.needs_snapshot;
        let segments = self.segments.range(index.saturating_sub(1)..);
        let first_segment = &self.segments[index.saturating_sub(1)];
        let first = if is_continued { wanted } else { first_segment.first_number };
        let skipped = usize::try_from(first - first_segment.first_number).unwrap_or(usize::MAX);
        let mut page = ActivityPage {
            first: ActivityCursor { process, next: first },
            snapshot: (!is_continued).then(|| first_segment.snapshot.clone()),
            entries: Vec::new(),
            complete_until_ms: now.0,
            read_at_ms: now.0,
            process_started_ms: self.started_at.0,
            served_before_seal: None,
            served_before_restart: Vec::new(),
        };
        let mut bytes = 0;
        for (at_ms, activity) in segments.flat_map(|segment| &segment.entries).skip(skipped) {
            if bytes >= MAX_PAGE_BYTES {
                page.complete_until_ms = *at_ms;
                break;
            }
            bytes += estimate_bytes(activity);
            page.entries.push((*at_ms, activity.clone()));
        }
        page
    }

    pub(crate) fn is_leased(&self) -> bool {
        self.standing.is_leased
    }

    pub(crate) fn serving_since(&self) -> Option<Moment> {
        let Service::Running { began_at, .. } = self.service else { return None };
        Some(began_at)
    }

    /// The last time of service that has ended.
    pub(crate) fn last_service(&self) -> Option<Range<Moment>> {
        let Service::Ended { began_at, ended_at } = self.service else { return None };
        Some(began_at..ended_at)
    }

    /// A process that was stopped has served no caller, whatever its log said last.
    fn expire_standing(&mut self, now: Moment) {
        if now > self.standing_expires_at && self.standing != NodeStanding::default() {
            self.set_standing(self.standing_expires_at, NodeStanding::default());
        }
    }

    fn set_standing(&mut self, at: Moment, standing: NodeStanding) {
        if self.segments.is_empty() {
            self.begin_segment(at);
        }
        let previous = self.standing;
        if standing == previous {
            return;
        }
        if !previous.is_leased {
            self.leased_since = at;
        }
        self.push(at, Activity::Standing(standing));
        self.standing = standing;
        self.service = self.service.next(at, standing.is_serving);
    }

    /// The entry with this number, if it may still change.
    fn open_entry(&mut self, number: Option<u64>) -> Option<&mut (u64, Activity)> {
        let number = number.filter(|number| *number >= self.sealed_below)?;
        let segment = self.segments.back_mut()?;
        segment.entries.get_mut(usize::try_from(number.checked_sub(segment.first_number)?).ok()?)
    }

    fn begin_segment(&mut self, now: Moment) {
        if self.segments.is_empty() {
            self.started_at = now;
        }
        while self.bytes > MAX_LOG_BYTES
            && let Some(oldest) = self.segments.pop_front()
        {
            self.bytes -= oldest.bytes;
        }
        self.pools.retain(|_, level| level.units > 0);
        let in_use = self.pools.iter().map(|(pool, level)| (*pool, level.units)).collect();
        let snapshot = ActivitySnapshot {
            at_ms: now.0,
            in_use,
            standing: self.standing,
            service_changed_ms: self.service.changed_at().0,
        };
        let segment =
            Segment { first_number: self.next_number, snapshot, entries: Vec::new(), bytes: 0 };
        let snapshot_bytes = segment.snapshot_bytes();
        self.segments.push_back(segment);
        self.add_bytes(snapshot_bytes);
    }

    fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
        if let Some(segment) = self.segments.back_mut() {
            segment.bytes += bytes;
        }
    }
}

impl Segment {
    /// The snapshot takes at most half of a segment.
    fn is_full(&self) -> bool {
        self.bytes >= SEGMENT_BYTES.max(2 * self.snapshot_bytes())
    }

    fn snapshot_bytes(&self) -> usize {
        self.snapshot.in_use.len() * size_of::<(PoolId, u64)>()
    }
}

fn estimate_bytes(activity: &Activity) -> usize {
    let heap_bytes = match activity {
        Activity::Granted { requests, .. } => requests.len() * size_of::<CallKey>(),
        Activity::Failed { .. } => CALL_RECORD_BYTES,
        Activity::RanElsewhere(_) => size_of::<MovedCall>(),
        Activity::Stopped { calls, .. } => calls.len() * size_of::<LeftCall>(),
        Activity::InUse { .. }
        | Activity::Standing(_)
        | Activity::CallsDropped
        | Activity::Uncertain(_)
        | Activity::Waiting { .. }
        | Activity::DeniedAgain { .. }
        | Activity::Replacement { .. }
        | Activity::TakenOver { .. }
        | Activity::CheckedIn { .. }
        | Activity::Duplicated { .. } => 0,
    };
    size_of::<(u64, Activity)>() + heap_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROCESS: ProcessId = ProcessId([1; 16]);
    const POOL: PoolId = PoolId(0);

    fn read_from(log: &mut ActivityLog, now_ms: u64, next: u64) -> ActivityPage {
        let cursor = Some(ActivityCursor { process: PROCESS, next });
        log.read(Moment(now_ms), PROCESS, &ActivityRequest { cursor, ..Default::default() })
    }

    #[test]
    fn changes_share_an_entry_within_a_millisecond_unless_it_was_read() {
        let mut log = ActivityLog::default();
        let in_use = |units| (5, Activity::InUse { pool: POOL, units });
        log.change_in_use(Moment(5), POOL, |units| units + 1);
        log.change_in_use(Moment(5), POOL, |units| units + 1);
        assert_eq!(read_from(&mut log, 5, 0).entries, [in_use(2)]);
        log.change_in_use(Moment(5), POOL, |units| units + 1);
        assert_eq!(read_from(&mut log, 6, 1).entries, [in_use(3)]);
    }

    #[test]
    fn a_reader_that_fell_out_of_the_log_continues_from_a_snapshot_in_pages() {
        let mut log = ActivityLog::default();
        for now_ms in 1..=500_000 {
            log.change_in_use(Moment(now_ms), POOL, |_| now_ms);
        }
        assert!(log.bytes <= MAX_LOG_BYTES + 2 * SEGMENT_BYTES);
        let page = read_from(&mut log, 600_000, 7);
        assert_eq!(page.snapshot.unwrap().in_use[&POOL], page.first.next);
        let next = page.first.next + page.entries.len() as u64;
        assert_eq!(page.complete_until_ms, next + 1);
        let page = read_from(&mut log, 600_000, next);
        assert_eq!((page.snapshot, page.entries[0].0), (None, next + 1));
    }

    #[test]
    fn a_new_reader_gets_a_snapshot_from_before_its_cursor() {
        let mut log = ActivityLog::default();
        while log.segments.len() < 2 {
            log.change_in_use(Moment(log.next_number), POOL, |units| units + 1);
        }
        let next = log.segments[1].first_number;
        let cursor = Some(ActivityCursor { process: PROCESS, next });
        let request = ActivityRequest { cursor, needs_snapshot: true, ..Default::default() };
        assert!(log.read(Moment(next), PROCESS, &request).snapshot.unwrap().at_ms < next);
    }

    #[test]
    fn a_log_says_nothing_about_the_time_before_its_process() {
        let mut log = ActivityLog::default();
        log.confirm_standing(Moment(90_000), NodeStanding::default(), Moment(93_000));
        let page = log.read(Moment(91_000), PROCESS, &ActivityRequest::default());
        assert_eq!((page.process_started_ms, page.snapshot.unwrap().at_ms), (90_000, 90_000));
    }

    #[test]
    fn a_process_that_stood_still_did_not_serve() {
        let mut log = ActivityLog::default();
        let serving = NodeStanding { is_serving: true, is_leased: true };
        log.confirm_standing(Moment(0), serving, Moment(3_000));
        let stopped = (3_000, Activity::Standing(NodeStanding::default()));
        assert_eq!(read_from(&mut log, 60_000, 1).entries, [stopped]);
    }
}
