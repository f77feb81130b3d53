//! The checks at the end of a recovery history.

use std::time::Duration;

use anyhow::{Context, ensure};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::usage::{CounterValues, Segment, Series, UsageCounter, UsageCounts};
use leasehold_ledger::{Ledger, RecoveryMode};
use leasehold_types::entitlement::SetKind;
use tokio::time::sleep;

use super::operator::Operator;
use crate::engines::feature;
use crate::node::process_id;
use crate::world::{MembersWorld, STEP_TIMEOUT};

/// Longer than any wait of a recovery, or any call.
const MAX_ROUNDS: u32 = 40;
/// How long to watch engines after the last wait, in which a unit would be granted twice.
const WATCH_TIME: Duration = Duration::from_secs(4);
/// A lost node asks every 5 s whether it was removed, and waits for up to 2 s. If it follows a lost leader, it asks
/// only after that one has ended, which takes a second round.
const RETURN_TIME: Duration = Duration::from_secs(16);
/// The handshakes with a distant site, in which a lost node could open a lease.
const DISTANT_CONNECT_TIME: Duration = Duration::from_millis(700);
/// Longer than a survey waits for an address.
const HANGING_CONNECT_TIME: Duration = Duration::from_secs(3);

/// What the cluster had reached before the disaster, by all of its nodes.
#[derive(Default)]
pub(super) struct Past {
    pub(super) term: u64,
    pub(super) highest_epoch: u64,
    /// The usage totals, as the vendor would have them.
    pub(super) series: Series,
    pub(super) counted: UsageCounts,
    pub(super) last_process: u64,
}

impl Past {
    pub(super) fn observe(world: &mut MembersWorld) -> Self {
        let mut past = Self { last_process: world.next_process(), ..Self::default() };
        for process in world.nodes.values().filter_map(|node| node.process.as_ref()) {
            if process.directory.membership_state().generation()
                != Some((world.cluster, world.generation))
            {
                continue;
            }
            process.member.consensus.read(|replica| {
                let epochs = replica.ledger.leases().map(|(_, lease)| lease.epoch.0);
                past.highest_epoch = epochs.fold(past.highest_epoch, u64::max);
                let totals = &replica.ledger.usage().totals;
                if totals.counted.is_at_least(&past.counted) {
                    past.series = totals.series;
                    past.counted = totals.counted.clone();
                }
            });
        }
        past
    }

    /// A command that adds some usage to the totals.
    pub(super) fn usage(ledger: &Ledger) -> Command {
        let mut counted = UsageCounts::default();
        let counts = CounterValues::single(UsageCounter::Recognitions, 1_000);
        counted.add(&feature(), SetKind::Production, &counts);
        let segment = Segment {
            series: ledger.usage().totals.series,
            number: 1,
            counted,
            ..Segment::default()
        };
        Command::AggregateUsage { node: NodeId(1), segment }
    }

    fn check(&self, ledger: &Ledger, term: u64) -> anyhow::Result<()> {
        ensure!(term > self.term, "the term has gone back from {} to {term}", self.term);
        for (node, lease) in ledger.leases().filter(|(_, lease)| lease.live) {
            let epoch = lease.epoch;
            ensure!(
                epoch.0 > self.highest_epoch,
                "node {node} has epoch {epoch}, a number that was used"
            );
        }
        let totals = &ledger.usage().totals;
        ensure!(
            totals.series != self.series || totals.counted.is_at_least(&self.counted),
            "new usage hides below a higher total of the same series"
        );
        Ok(())
    }
}

impl MembersWorld {
    /// From now on, the cluster under test is the one that this node belongs to.
    pub(super) fn follow_generation_of(&mut self, id: NodeId) -> anyhow::Result<()> {
        let node = self.nodes.get(&id.0).context("the survivor is unknown")?;
        (_, self.generation) =
            node.directory.membership_state().generation().context("no member")?;
        Ok(())
    }

    fn are_waits_over(&self) -> bool {
        self.leader().is_some_and(|leader| {
            leader.member.consensus.read(|replica| {
                replica.reopens_at().is_none() && replica.releases_of_removed_nodes().is_empty()
            })
        })
    }

    /// All lost nodes must end. Those that were off must get no lease before that, although the
    /// survivors answer their surveys late, and the others not at all.
    async fn check_return_of_lost_nodes(&mut self, operator: &Operator) -> anyhow::Result<()> {
        self.trace.record(format_args!("the lost nodes return"));
        self.network.stop_faults();
        let is_lost = |id: u64| !operator.survivors.contains(&NodeId(id));
        for node in self.nodes.values() {
            let time = if is_lost(node.id) { HANGING_CONNECT_TIME } else { DISTANT_CONNECT_TIME };
            self.network.set_connect_time(&node.address, time);
        }
        let last_process = self.next_process();
        self.start_all().await?;
        let lost = self.nodes.values().filter(|node| is_lost(node.id));
        let started: Vec<_> = lost
            .filter_map(|node| node.process.as_ref())
            .filter(|process| process.number > last_process)
            .map(|process| (process_id(process.number), process.member.consensus.clone()))
            .collect();
        operator.supervise(self, sleep(RETURN_TIME)).await?;
        self.reap_ended_processes();
        for node in self.nodes.values().filter(|node| is_lost(node.id)) {
            ensure!(node.process.is_none(), "node {}, which was lost, does not end", node.id);
        }
        for (process, consensus) in started {
            let has_lease = consensus
                .read(|replica| replica.ledger.leases().any(|(_, lease)| lease.process == process));
            ensure!(!has_lease, "node {}, which was lost, has got a lease", consensus.node());
        }
        Ok(())
    }

    /// Lets the recovered cluster run beside whatever is left of the old one, and checks it.
    pub(super) async fn check_recovered(
        &mut self,
        operator: &Operator,
        mode: RecoveryMode,
        past: &Past,
    ) -> anyhow::Result<()> {
        self.follow_generation_of(*operator.survivors.first().context("no survivor")?)?;
        for _ in 0..MAX_ROUNDS {
            self.skip_waits().await;
            operator.supervise(self, sleep(STEP_TIMEOUT)).await?;
            if self.are_waits_over() {
                break;
            }
        }
        ensure!(self.are_waits_over(), "the recovered cluster withholds units for good");
        operator.supervise(self, sleep(WATCH_TIME)).await?;
        if mode == RecoveryMode::Takeover {
            let rejecting = self.engines.last_process_that_rejected_a_receipt();
            ensure!(rejecting <= past.last_process, "a survivor has rejected a valid receipt");
        }

        let granted_before = self.engines.granted();
        self.check_return_of_lost_nodes(operator).await?;
        ensure!(!self.network.has_raft_failed(), "the Raft core of a node has failed");
        let leader = self.leader().context("the recovered cluster has no leader")?;
        ensure!(leader.status.voters.keys().eq(&operator.survivors), "not all survivors vote");
        leader.member.consensus.read(|replica| {
            if mode == RecoveryMode::Takeover {
                self.acknowledged.check(&replica.ledger)?;
            }
            past.check(&replica.ledger, leader.status.term)
        })?;
        // Long calls may hold all units for a while.
        for _ in 0..MAX_ROUNDS {
            if self.engines.granted() > granted_before {
                return Ok(());
            }
            operator.supervise(self, sleep(STEP_TIMEOUT)).await?;
        }
        anyhow::bail!("no engine is granted anything after the recovery")
    }
}
