//! The Raft state machine: applies committed entries, and builds and installs snapshots.
//!
//! The state is the *ledger*, the record of which node may grant how many license units. It lives
//! in memory, and is rebuilt at startup from the newest snapshot and the log. Its *format level* is
//! a version that every node must support. [`LedgerStateMachine`] holds the state for readers, and
//! [`StateMachineAdapter`] implements openraft's traits on it.
//!
//! `apply` is deterministic. A `Replica` is the ledger plus local timestamps that drive timeouts.
//! For example, each node grants licenses under a *lease*, which it renews by heartbeats in the
//! log. The replica records when this process applied each heartbeat. These timestamps are never
//! stored or sent (`leasehold_ledger::Replica`).
//!
//! A stored snapshot is `version u8 | length u32 | metadata | encoded ledger`. The length is that
//! of the metadata, which names the last entry and the members.

use std::io;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use futures::{Stream, TryStreamExt};
use leasehold_clock::Clock;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Ledger, Level, Replica, SupportedLevels, UnsupportedLevel};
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
    /// The log entry whose commands this node ignores, because applying them would crash it.
    /// Operators name it with `--skip-entry`.
    skip: Option<EntrySkip>,
    /// Set if this process can't apply the ledger's format level. The process must then exit.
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
        Self {
            state,
            applied: watch::Sender::new(0),
            clock,
            skip,
            unsupported_level: OnceLock::new(),
        }
    }

    pub(crate) fn unsupported_level(&self) -> Option<UnsupportedLevel> {
        self.unsupported_level.get().copied()
    }

    /// Checks that this process can apply a ledger of this format level. An error ends consensus.
    fn require_level(&self, level: Level) -> io::Result<()> {
        let supported = self.read(|replica| replica.supported_levels.check_supported(level));
        supported.map_err(|unsupported| {
            io::Error::other(*self.unsupported_level.get_or_init(|| unsupported))
        })
    }

    /// Decodes the ledger in another node's snapshot, and checks it. Callers must do this before
    /// they install the ledger, because `apply` relies on the ledger's invariants.
    pub(crate) fn decode_snapshot(&self, data: &[u8]) -> io::Result<Ledger> {
        // The level is checked first, because this version may be unable to decode the ledger of a
        // later version. Unlike `require_level`, this check only rejects the snapshot, and doesn't
        // make the process exit.
        let FormatLevelProbe { level } = codec::decode(data, "the level of a snapshot")?;
        self.read(|replica| replica.supported_levels.check_supported(level))
            .map_err(io::Error::other)?;
        let ledger: Ledger = codec::decode(data, "the ledger of a snapshot")?;
        ledger.check_untrusted().map_err(|violation| {
            codec::invalid_data(format!("the ledger in a snapshot breaks a rule: {violation}"))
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

    /// Applies an entry, and passes the current time to the replica.
    ///
    /// A node measures its lease from the moment when it sent a heartbeat. The leader measures the
    /// same lease from the moment when it applied that heartbeat. The leader must never consider
    /// the lease expired before the node does, so `now` must not be earlier than the send time.
    /// That holds, because `now` is read after the entry has arrived.
    pub(crate) fn apply(&self, entry: Entry) -> Vec<leasehold_ledger::command::CommandOutcome> {
        let now = self.now();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let outcomes = match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(batch) => {
                let index = entry.log_id.index();
                let commands = &batch.0[..];
                if self.should_skip(index, commands) {
                    tracing::warn!(
                        index,
                        "this node skips the log entry that `--skip-entry` names"
                    );
                    state.replica.skip(index, commands)
                } else {
                    let _panic_guard = ApplyPanicGuard { index, commands };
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

    pub(crate) fn install(&self, meta: &SnapshotMeta, ledger: Ledger) {
        let now = self.now();
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        state.replica.install(ledger, now);
        state.applied = meta.last_log_id;
        state.membership = meta.last_membership.clone();
        drop(state);
        self.applied.send_replace(meta.last_log_id.map_or(0, |id| id.index() + 1));
    }

    /// Copies the state for a snapshot. If the ledger has 100,000 allocations (records of units
    /// that a node may grant), this blocks `apply` for 17 ms.
    pub(crate) fn capture_snapshot(&self) -> (SnapshotMeta, Ledger) {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        let meta =
            SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() };
        (meta, state.replica.ledger.clone())
    }

    /// The last applied entry, and the ledger as a backup has it.
    pub(crate) fn capture_without_allocations(&self) -> (Option<LogId>, Ledger) {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        (state.applied, state.replica.ledger.without_allocations())
    }

    /// A copy to which entries can be applied without an effect on this one.
    pub(crate) fn fork(&self) -> Self {
        let levels = self.read(|replica| replica.supported_levels);
        let fork = Self::new(self.clock.clone(), self.skip, levels);
        let (meta, ledger) = self.capture_snapshot();
        fork.install(&meta, ledger);
        fork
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
    /// Tells how far the log is purged, and so how recent a usable snapshot must be.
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
        shutdown_token: TaskTrackerToken,
    ) -> Self {
        Self { machine, snapshots, log, shutdown_token }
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
            let started_at = Instant::now();
            let outcomes = self.machine.apply(entry);
            // The entry may have raised the format level beyond what this build supports.
            self.machine.require_level(self.machine.read(|replica| replica.ledger.level()))?;
            let elapsed = started_at.elapsed();
            metrics::histogram!("leasehold_server_apply_duration_seconds").record(elapsed);
            if elapsed > SLOW_APPLY_THRESHOLD {
                metrics::counter!("leasehold_server_slow_apply_total").increment(1);
            }
            // Only an entry that was proposed on this node has a caller that waits.
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (meta, ledger) = self.machine.capture_snapshot();
        let snapshots = self.snapshots.clone();
        let shutdown_token = self.shutdown_token.clone();
        SnapshotBuilder { meta, ledger, snapshots, shutdown_token }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        let in_progress = metrics::gauge!("leasehold_server_snapshot_apply_in_progress_total");
        let _in_progress = GaugeGuard::increment(in_progress);
        // At startup, openraft installs this node's own snapshot. If a later release has written
        // it, this process can't run, and `require_level` records the reason.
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
        let Some(stored) = self.snapshots.newest(purged)? else { return Ok(None) };
        let (meta, snapshot) = unpack_snapshot(stored.content)?;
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
        let ledger = std::mem::take(&mut self.ledger);
        let meta = self.meta.clone();
        let data = codec::encode(&ledger)?;
        save_snapshot(&*self.snapshots, self.shutdown_token.clone(), &meta, &data).await?;
        Ok(Snapshot { meta, snapshot: data })
    }
}

/// Writes a snapshot.
///
/// When openraft stops, it doesn't wait for a snapshot that is being written. So this function
/// holds `shutdown_token` until the file is written, and `Consensus::shutdown` waits for the token.
pub(crate) async fn save_snapshot(
    snapshots: &dyn SnapshotStorage,
    shutdown_token: TaskTrackerToken,
    meta: &SnapshotMeta,
    data: &[u8],
) -> io::Result<()> {
    let index = meta.last_log_id.map_or(0, |id| id.index());
    let started_at = Instant::now();
    let (sender, receiver) = oneshot::channel();
    let on_durable = Box::new(move |result| {
        metrics::histogram!("leasehold_snap_db_save_total_duration_seconds")
            .record(started_at.elapsed());
        drop(shutdown_token);
        drop(sender.send(result));
    });
    snapshots.save(index, pack_snapshot(meta, data)?, on_durable);
    Ok(receiver.await.map_err(io::Error::other)??)
}

/// A stored snapshot begins with the version (1 byte) and the length of the metadata (4 bytes).
const SNAPSHOT_HEADER_BYTES: usize = 5;

fn pack_snapshot(meta: &SnapshotMeta, data: &[u8]) -> io::Result<Vec<u8>> {
    let meta = codec::encode(meta)?;
    let length = u32::try_from(meta.len()).map_err(io::Error::other)?;
    Ok([&[codec::VERSION][..], &length.to_le_bytes(), &meta, data].concat())
}

pub(crate) fn unpack_snapshot(mut content: Vec<u8>) -> io::Result<(SnapshotMeta, SnapshotData)> {
    let truncated = || codec::invalid_data("a snapshot is cut short".to_owned());
    let (header, body) =
        content.split_first_chunk::<SNAPSHOT_HEADER_BYTES>().ok_or_else(truncated)?;
    let [version, meta_length @ ..] = *header;
    if version != codec::VERSION {
        return Err(codec::invalid_data(format!("a snapshot has the unknown version {version}")));
    }
    let meta_length = u32::from_le_bytes(meta_length) as usize;
    if meta_length > body.len() {
        return Err(truncated());
    }
    let data = content.split_off(SNAPSHOT_HEADER_BYTES + meta_length);
    let meta = codec::decode(&content[SNAPSHOT_HEADER_BYTES..], "the description of a snapshot")?;
    Ok((meta, data))
}
