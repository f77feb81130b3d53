//! openraft's state machine: the ledger in memory, rebuilt from snapshots and the log.
//!
//! `apply` is deterministic. Only the replica's notes contain times of the local clock, and these
//! notes are never stored or sent (`core/src/ledger/replica.rs`).
//!
//! The content of a snapshot is `version u8 | length u32 | description | encoded ledger`. The
//! length is that of the description, which names the last entry and the members.

use std::io;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use futures::{Stream, TryStreamExt};
use leasehold_clock::Clock;
use leasehold_core::id::NodeId;
use leasehold_core::ledger::command::Command;
use leasehold_core::ledger::{Ledger, Level, Replica, SupportedLevels, UnsupportedLevel};
use leasehold_core::time::Moment;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use serde::Deserialize;
use tokio::sync::{oneshot, watch};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::codec;
use crate::disk::{LogStorage, SnapshotStorage};
use crate::peers::MemberRecord;
use crate::proposal::GaugeGuard;
use crate::skip::{ApplyPanicGuard, EntrySkip};
use crate::types::{Entry, LogId, Membership, Snapshot, SnapshotData, SnapshotMeta, TypeConfig};

/// The ledger, shared with its readers.
#[derive(Debug)]
pub(crate) struct LedgerStateMachine {
    state: RwLock<AppliedState>,
    /// The index of the last applied entry, plus one; 0 before the first.
    pub(crate) applied: watch::Sender<u64>,
    clock: Clock,
    /// The one entry that this node skips, if operators have requested that.
    skip: Option<EntrySkip>,
    /// Set if this process can't apply the ledger's format level. The process must then end.
    unsupported_level: OnceLock<UnsupportedLevel>,
}

#[derive(Debug, Default)]
struct AppliedState {
    replica: Replica,
    applied: Option<LogId>,
    membership: Membership,
}

impl LedgerStateMachine {
    pub(crate) fn new(clock: Clock, skip: Option<EntrySkip>, levels: SupportedLevels) -> Self {
        let replica = Replica { supported_levels: levels, ..Replica::default() };
        let state = RwLock::new(AppliedState { replica, ..AppliedState::default() });
        let (applied, unsupported) = (watch::Sender::new(0), OnceLock::new());
        Self { state, applied, clock, skip, unsupported_level: unsupported }
    }

    pub(crate) fn unsupported_level(&self) -> Option<UnsupportedLevel> {
        self.unsupported_level.get().copied()
    }

    /// Checks that this process can apply a ledger of this format level. An error ends consensus.
    fn require_level(&self, level: Level) -> io::Result<()> {
        let fit = self.read(|replica| replica.supported_levels.check_supported(level));
        fit.map_err(|unsupported| {
            io::Error::other(*self.unsupported_level.get_or_init(|| unsupported))
        })
    }

    /// Decodes the ledger in another node's snapshot, and checks it. Callers do this before the
    /// ledger replaces this node's own one, because `apply` relies on properties that every valid
    /// ledger has.
    pub(crate) fn decode_snapshot(&self, data: &[u8]) -> io::Result<Ledger> {
        // The level is checked first, because this version may be unable to decode the ledger of a
        // later version. `require_level` isn't used here. It records that this process must end,
        // but refusing the snapshot is enough.
        let FormatLevelProbe { level } = codec::decode(data, "the level of a snapshot")?;
        self.read(|replica| replica.supported_levels.check_supported(level))
            .map_err(io::Error::other)?;
        let ledger: Ledger = codec::decode(data, "the ledger of a snapshot")?;
        ledger.check_untrusted().map_err(|broken| {
            codec::invalid_data(format!("the ledger in a snapshot breaks a rule: {broken}"))
        })?;
        Ok(ledger)
    }

    pub(crate) fn read<T>(&self, reader: impl FnOnce(&Replica) -> T) -> T {
        reader(&self.state.read().unwrap_or_else(PoisonError::into_inner).replica)
    }

    /// The committed members of the cluster, as far as this node has applied the log.
    pub(crate) fn membership(&self) -> Membership {
        self.state.read().unwrap_or_else(PoisonError::into_inner).membership.clone()
    }

    /// What the committed log says about `node`, as far as this node has applied it.
    pub(crate) fn member_record(&self, node: NodeId) -> MemberRecord {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(member) = state.membership.membership().get_node(&node.0) {
            return MemberRecord::Member(member.incarnation);
        }
        let removed = state.replica.ledger.node(node).is_some_and(|member| member.removed);
        if removed { MemberRecord::Removed } else { MemberRecord::Unknown }
    }

    fn now(&self) -> Moment {
        Moment(self.clock.now())
    }

    /// Applies an entry. The replica's notes about the entry get the time at which this function
    /// begins.
    ///
    /// The end of node leases is computed from these notes. So the time must be later than the
    /// sending of the heartbeats in the entry. It is, because the entry arrived here only after
    /// they were sent.
    fn apply(&self, entry: Entry) -> Vec<leasehold_core::ledger::command::CommandOutcome> {
        let now = self.now();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let outcomes = match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(batch) => {
                let (index, commands) = (entry.log_id.index(), &batch.0[..]);
                if self.should_skip(index, commands) {
                    tracing::warn!(
                        index,
                        "this node skips the log entry that `--skip-entry` names"
                    );
                    state.replica.skip(index, commands)
                } else {
                    let _applying = ApplyPanicGuard { index, commands };
                    state.replica.apply(now, commands)
                }
            }
            EntryPayload::Membership(membership) => {
                state.membership = Membership::new(Some(entry.log_id), membership);
                Vec::new()
            }
        };
        state.applied = Some(entry.log_id);
        drop(state);
        self.applied.send_replace(entry.log_id.index() + 1);
        outcomes
    }

    fn should_skip(&self, index: u64, commands: &[Command]) -> bool {
        let skip = self.skip.filter(|skip| skip.index == index);
        skip.is_some_and(|skip| skip == EntrySkip::for_entry(index, commands))
    }

    fn install(&self, meta: &SnapshotMeta, ledger: Ledger) {
        let now = self.now();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        state.replica.install(ledger, now);
        state.applied = meta.last_log_id;
        state.membership = meta.last_membership.clone();
        drop(state);
        self.applied.send_replace(meta.last_log_id.map_or(0, |id| id.index() + 1));
    }

    /// Copies the state for a snapshot. With 100,000 allocations, this blocks `apply` for 17 ms.
    fn capture_snapshot(&self) -> (SnapshotMeta, Ledger) {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let meta =
            SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() };
        (meta, state.replica.ledger.clone())
    }
}

/// If applying an entry takes longer, the metrics count the entry as slow. No node lease is renewed
/// while an entry is being applied.
const SLOW_APPLY_THRESHOLD: Duration = Duration::from_millis(100);

/// The state machine that openraft calls.
#[derive(Debug)]
pub(crate) struct StateMachineAdapter {
    machine: Arc<LedgerStateMachine>,
    snapshots: Arc<dyn SnapshotStorage>,
    /// Shows which entries are purged. A snapshot that contains these entries is needed.
    log: Arc<dyn LogStorage>,
    /// `Consensus::shutdown` waits until this token is dropped. Fields are dropped in their order,
    /// so the stores above are closed by then.
    shutdown_token: TaskTrackerToken,
}

impl StateMachineAdapter {
    pub(crate) fn new(
        machine: Arc<LedgerStateMachine>,
        snapshots: Arc<dyn SnapshotStorage>,
        log: Arc<dyn LogStorage>,
        open: TaskTrackerToken,
    ) -> Self {
        Self { machine, snapshots, log, shutdown_token: open }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let state = self.machine.state.read().unwrap_or_else(PoisonError::into_inner);
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let began = Instant::now();
            let outcomes = self.machine.apply(entry);
            self.machine.require_level(self.machine.read(|replica| replica.ledger.level()))?;
            let took = began.elapsed();
            metrics::histogram!("leasehold_server_apply_duration_seconds").record(took);
            if took > SLOW_APPLY_THRESHOLD {
                metrics::counter!("leasehold_server_slow_apply_total").increment(1);
            }
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (meta, ledger) = self.machine.capture_snapshot();
        let (snapshots, open) = (self.snapshots.clone(), self.shutdown_token.clone());
        SnapshotBuilder { meta, ledger, snapshots, shutdown_token: open }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        let under_way = metrics::gauge!("leasehold_server_snapshot_apply_in_progress_total");
        let _under_way = GaugeGuard::increment(under_way);
        // The snapshot may be this node's own, which openraft installs at the start. If a later
        // version has written the snapshot, `require_level` records why this process must end.
        let FormatLevelProbe { level } = codec::decode(&data, "the level of a snapshot")?;
        self.machine.require_level(level)?;
        let ledger = self.machine.decode_snapshot(&data)?;
        // The snapshot must be on disk first, because openraft purges the log up to it.
        save_snapshot(&*self.snapshots, self.shutdown_token.clone(), meta, &data).await?;
        self.machine.install(meta, ledger);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let purged = self.log.purged()?.map(|purged| purged.index);
        let Some(found) = self.snapshots.newest(purged)? else { return Ok(None) };
        let (meta, snapshot) = unpack_snapshot(found.content)?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Decodes only the format level of an encoded ledger.
#[derive(Deserialize)]
struct FormatLevelProbe {
    level: Level,
}

/// Writes one snapshot. It contains the state at the moment when this builder was created.
pub(crate) struct SnapshotBuilder {
    meta: SnapshotMeta,
    ledger: Ledger,
    snapshots: Arc<dyn SnapshotStorage>,
    shutdown_token: TaskTrackerToken,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (ledger, meta) = (std::mem::take(&mut self.ledger), self.meta.clone());
        let data = codec::encode(&ledger)?;
        save_snapshot(&*self.snapshots, self.shutdown_token.clone(), &meta, &data).await?;
        Ok(Snapshot { meta, snapshot: data })
    }
}

/// Writes a snapshot.
///
/// When openraft stops, it doesn't wait for a snapshot that is being written. So this function
/// holds the token `open` until the file is written, and `Consensus::shutdown` waits for the token.
async fn save_snapshot(
    snapshots: &dyn SnapshotStorage,
    open: TaskTrackerToken,
    meta: &SnapshotMeta,
    data: &[u8],
) -> io::Result<()> {
    let index = meta.last_log_id.map_or(0, |id| id.index());
    let began = Instant::now();
    let (sender, receiver) = oneshot::channel();
    let on_durable = Box::new(move |saved| {
        metrics::histogram!("leasehold_snap_db_save_total_duration_seconds")
            .record(began.elapsed());
        drop(open);
        drop(sender.send(saved));
    });
    snapshots.save(index, pack_snapshot(meta, data)?, on_durable);
    Ok(receiver.await.map_err(io::Error::other)??)
}

fn pack_snapshot(meta: &SnapshotMeta, data: &[u8]) -> io::Result<Vec<u8>> {
    let meta = codec::encode(meta)?;
    let length = u32::try_from(meta.len()).map_err(io::Error::other)?;
    Ok([&[codec::VERSION][..], &length.to_le_bytes(), &meta, data].concat())
}

fn unpack_snapshot(mut content: Vec<u8>) -> io::Result<(SnapshotMeta, SnapshotData)> {
    // The header is the version (1 byte) and the length of the description (4 bytes).
    let is_cut = || codec::invalid_data("a snapshot is cut short".to_owned());
    let header = content.split_first_chunk::<5>().map(|(header, rest)| (*header, rest.len()));
    let ([version, length @ ..], rest) = header.ok_or_else(is_cut)?;
    if version != codec::VERSION {
        return Err(codec::invalid_data(format!("a snapshot has the unknown version {version}")));
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > rest {
        return Err(is_cut());
    }
    let data = content.split_off(5 + length);
    Ok((codec::decode(&content[5..], "the description of a snapshot")?, data))
}
