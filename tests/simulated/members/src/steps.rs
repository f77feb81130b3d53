//! The random steps of the members simulator: clients write, machines and networks fail, and
//! operators change the cluster. A run (a *history*) calls `step` repeatedly, which draws one kind
//! of step from a weighted table. The longer steps are in `joining`, `moves` and `mistakes`.

use std::collections::BTreeSet;

use leasehold_ledger::id::NodeId;

use crate::checks::marker_write;
use crate::world::{MembersWorld, STEP_TIMEOUT};

/// In a history with an injected bug, the share of steps that try to trigger it.
const BUG_PERCENT: u64 = 10;

/// All kinds of steps, and how often each occurs, in percent.
const STEP_WEIGHTS: [(HistoryStep, u64); 17] = [
    (HistoryStep::Write, 25),
    (HistoryStep::Crash, 8),
    (HistoryStep::Start, 18),
    (HistoryStep::Partition, 6),
    (HistoryStep::Heal, 7),
    (HistoryStep::TransferLeadership, 4),
    (HistoryStep::Grow, 10),
    (HistoryStep::Remove, 3),
    (HistoryStep::LoseDisk, 3),
    (HistoryStep::PowerCut, 2),
    (HistoryStep::Backup, 2),
    (HistoryStep::OperatorMistake, 3),
    (HistoryStep::NewAddress, 3),
    (HistoryStep::NewDisk, 1),
    (HistoryStep::DuplicateProcess, 1),
    (HistoryStep::MaxTermVote, 2),
    (HistoryStep::LostAdmission, 2),
];

#[derive(Clone, Copy, Debug)]
enum HistoryStep {
    Write,
    Crash,
    Start,
    Partition,
    Heal,
    TransferLeadership,
    Grow,
    Remove,
    LoseDisk,
    PowerCut,
    Backup,
    OperatorMistake,
    NewAddress,
    NewDisk,
    DuplicateProcess,
    MaxTermVote,
    LostAdmission,
}

impl MembersWorld {
    pub(crate) async fn step(&mut self) -> anyhow::Result<()> {
        if self.bug.is_some() && self.rng.chance_percent(BUG_PERCENT) {
            return self.provoke_bug().await;
        }
        let mut roll = self.rng.below(100);
        let mut weights = STEP_WEIGHTS.into_iter();
        let step = loop {
            let Some((step, weight)) = weights.next() else { return Ok(()) };
            if roll < weight {
                break step;
            }
            roll -= weight;
        };
        self.trace.record(format_args!("{step:?}"));
        match step {
            HistoryStep::Write => self.write(),
            HistoryStep::Crash => {
                if let Some(id) = self.pick_node(|node| node.process.is_some()) {
                    self.count_fault("power cut at one node");
                    self.crash(id);
                }
            }
            HistoryStep::Start => {
                if let Some(id) = self.pick_node(|node| node.process.is_none()) {
                    self.maybe_upgrade(id);
                    self.start(id).await?;
                }
            }
            HistoryStep::Partition => self.partition(),
            HistoryStep::Heal => self.network.partition(BTreeSet::new()),
            HistoryStep::TransferLeadership => self.transfer_leadership().await,
            HistoryStep::Grow => self.grow().await?,
            HistoryStep::Remove => self.remove_member().await,
            HistoryStep::LoseDisk => self.lose_disk().await?,
            HistoryStep::PowerCut => {
                self.count_fault("power cut at all nodes");
                let ids: Vec<u64> = self.nodes.keys().copied().collect();
                ids.into_iter().for_each(|id| self.crash(id));
            }
            HistoryStep::Backup => {
                if let Some(node) = self.pick_node(|_| true).and_then(|id| self.nodes.get_mut(&id))
                {
                    node.backup = Some(node.directory.copy());
                }
            }
            HistoryStep::OperatorMistake => self.make_operator_mistake().await?,
            HistoryStep::NewAddress => self.move_address().await?,
            HistoryStep::NewDisk => self.move_directory().await?,
            HistoryStep::DuplicateProcess => self.run_duplicate_process().await?,
            HistoryStep::MaxTermVote => self.request_vote_in_max_term().await?,
            HistoryStep::LostAdmission => self.lose_admission().await?,
        }
        Ok(())
    }

    /// A client writes a marker, without waiting for the result. The acknowledgment counts only if
    /// the leader's process still runs.
    pub(crate) fn write(&mut self) {
        self.last_write += 1;
        let Some(leader) = self.leader() else { return };
        let network = self.network.clone();
        let acknowledged = self.acknowledged.clone();
        let trace = self.trace.clone();
        let number = self.last_write;
        let may_raise_level = self.fixed_build.is_none();
        tokio::spawn(async move {
            if may_raise_level {
                leader.raise_level().await;
            }
            let outcome = leader.member.consensus.propose(marker_write(number), STEP_TIMEOUT).await;
            if outcome.is_ok() && network.is_running(leader.process_number) {
                trace.record(format_args!("write {number} is acknowledged"));
                acknowledged.add(number);
            }
        });
    }

    /// Cuts a random group of the running processes off from the others.
    fn partition(&mut self) {
        self.count_fault("partition");
        let running = self.nodes.values().filter_map(|node| node.process.as_ref());
        let mut group = BTreeSet::new();
        for process in running {
            if self.rng.chance_percent(40) {
                group.insert(process.number);
            }
        }
        self.network.partition(group);
    }

    async fn transfer_leadership(&mut self) {
        let Some(leader) = self.leader() else { return };
        let voters: Vec<NodeId> = leader.status.voters.keys().copied().collect();
        if let Some(to) = self.rng.pick(&voters) {
            self.count_fault("leadership handed over");
            drop(
                tokio::time::timeout(STEP_TIMEOUT, leader.member.consensus.transfer_leader(to))
                    .await,
            );
        }
    }

    /// A node loses its disk, and starts with an empty one. Whatever its operator tells it, it must
    /// not act as the old member.
    async fn lose_disk(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
        self.count_fault("disk lost, and started empty under the old id");
        let directory = self.empty_directory();
        self.replace_directory(id, directory).await?;
        // The operator tells it to join under its old id.
        self.join(id)
    }
}
