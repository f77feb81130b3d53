//! The coordinator's way to the survivors, in place of their admin ports. It delays and loses
//! requests and answers, and a node that does not run answers nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_leader::recovery::{RecoveryChoice, RecoveryId, RecoveryRequest, SurvivorState};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::{LogPosition, NodeId};
use leasehold_node::recovery::{Survivor, SurvivorLink};
use tonic::Status;

use super::RecoveryBug;
use crate::network::MemoryNetwork;

pub(super) struct MemoryLink {
    /// Each node's newest process, with its number.
    pub(super) processes: RefCell<BTreeMap<NodeId, (u64, Survivor)>>,
    /// The nodes that the operator calls lost, and can still reach.
    pub(super) others: BTreeMap<NodeId, Survivor>,
    /// The end of each log when it was first reported, for the bug `AnswersBeforeRaftStops`.
    first_positions: RefCell<BTreeMap<NodeId, LogPosition>>,
    network: MemoryNetwork,
    bug: Option<RecoveryBug>,
}

impl MemoryLink {
    pub(super) fn new(network: MemoryNetwork, bug: Option<RecoveryBug>) -> Self {
        Self {
            processes: RefCell::default(),
            others: BTreeMap::new(),
            first_positions: RefCell::default(),
            network,
            bug,
        }
    }

    async fn call<T>(
        &self,
        node: NodeId,
        request: impl AsyncFnOnce(Survivor) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let no_answer = || Status::unavailable("no answer");
        let (process, survivor) =
            self.processes.borrow().get(&node).cloned().ok_or_else(no_answer)?;
        let arrives = async || {
            self.network.transmit_engine_message().await && self.network.is_running(process)
        };
        if !arrives().await {
            return Err(no_answer());
        }
        let answer = request(survivor).await;
        if arrives().await { answer } else { Err(no_answer()) }
    }
}

impl SurvivorLink for MemoryLink {
    async fn inspect(
        &self,
        node: NodeId,
        request: &RecoveryRequest,
    ) -> Result<SurvivorState, Status> {
        let mut state = self.call(node, async |survivor| survivor.inspect(request).await).await?;
        let first = *self.first_positions.borrow_mut().entry(node).or_insert(state.last_entry);
        let is_resumed = state.seal.as_ref().is_some_and(|seal| seal.choice.is_some());
        if self.bug == Some(RecoveryBug::AnswersBeforeRaftStops) && !is_resumed {
            state.last_entry = first;
        }
        self.bug.inspect(|bug| bug.falsify(&mut state));
        Ok(state)
    }

    async fn inspect_others(&self) -> BTreeMap<NodeId, SurvivorState> {
        let request =
            RecoveryRequest { lost: BTreeSet::new(), longest_checkout_ms: 0, wants_rebuild: false };
        let mut states = BTreeMap::new();
        for (node, other) in
            self.others.iter().filter(|_| self.bug != Some(RecoveryBug::AsksOnlySurvivors))
        {
            states.extend(Box::pin(other.inspect(&request)).await.map(|state| (*node, state)));
        }
        states
    }

    async fn seal(&self, node: NodeId, recovery: &RecoveryId) -> Result<(), Status> {
        let order = OperatorOrder::default();
        self.call(node, async |survivor| survivor.seal(recovery.clone(), order).await).await
    }

    async fn renounce(&self, node: NodeId, recovery: &RecoveryId) -> Result<(), Status> {
        self.call(node, async |survivor| survivor.renounce(recovery).await).await
    }

    async fn resume(
        &self,
        node: NodeId,
        recovery: &RecoveryId,
        choice: &RecoveryChoice,
    ) -> Result<(), Status> {
        let order = OperatorOrder::default();
        self.call(node, async |survivor| {
            let are_others_gone = true;
            survivor.resume(recovery.clone(), choice.clone(), are_others_gone, order).await
        })
        .await
    }
}
