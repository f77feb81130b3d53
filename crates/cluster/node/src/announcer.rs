//! Registers this process with the cluster at each start. It proposes one `Announce` command with
//! the node's version, addresses and host facts, and retries until the ledger has accepted it.

use std::time::Duration;

use leasehold_actor::{BoxError, CancellationToken};
use leasehold_ledger::Level;
use leasehold_ledger::command::{Announcement, Command, CommandOutcome, CommandRefusal};

use crate::actors::node_context::NodeContext;

/// From this format level on, an announcement may report a stale start flag.
const STALE_FLAG_LEVEL: Level = Level(2);

/// The time between two attempts to announce. The first attempts may fail, because a node that
/// starts needs some seconds to find the leader, and a new node is not a member yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct Announcer {
    pub(crate) context: NodeContext,
    pub(crate) announcement: Announcement,
}

impl Announcer {
    /// Announces this start, and then waits for `stop`, because the supervisor treats an actor that
    /// ends earlier as failed.
    ///
    /// # Errors
    /// The cluster is at a format level (the version of its log format) that this version can't
    /// apply, so the node must end. The node might not learn this from the log, because it can't
    /// read log entries of that level.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut ticks = tokio::time::interval(RETRY_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = ticks.tick() => {}
            }
            if self.is_member() && self.announce().await? {
                stop.cancelled().await;
                return Ok(());
            }
        }
    }

    fn is_member(&self) -> bool {
        let NodeContext { node, consensus, .. } = &self.context;
        consensus.read(|replica| replica.ledger.node(*node).is_some_and(|member| !member.removed))
    }

    /// Makes one attempt. Returns whether the ledger has accepted the announcement.
    async fn announce(&self) -> Result<bool, CommandRefusal> {
        let node = self.context.node;
        let mut announcement = self.announcement.clone();
        let level = self.context.consensus.read(|replica| replica.ledger.level());
        // A stale start flag is a `--moved` or `--restored` that is still on the command line,
        // although an earlier start has applied it. Below format level 2, the ledger refuses an
        // announcement that reports such a flag, so it is left out.
        announcement.has_stale_start_flag &= level >= STALE_FLAG_LEVEL;
        let outcomes = self.context.propose(vec![Command::Announce { node, announcement }]).await;
        match outcomes.as_deref() {
            Ok([CommandOutcome::Refused(refusal @ CommandRefusal::TooOld { .. })]) => {
                Err(refusal.clone())
            }
            Ok([CommandOutcome::Done]) => Ok(true),
            Ok(_) | Err(_) => Ok(false),
        }
    }
}
