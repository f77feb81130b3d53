//! Steps of the members simulator that relocate a node: it gets another address, its data directory
//! moves to another disk, or it is restored from a backup.
//!
//! Two more steps must do no harm: an operator starts a copy of a directory while the original
//! still runs, and a member asks for a vote in the highest possible Raft term.

use std::time::Duration;

use anyhow::Context;
use leasehold_consensus::testing::max_term_vote_request;
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::event::EventKind;
use leasehold_ledger::id::NodeId;
use leasehold_node::membership::MembershipChange;
use leasehold_wire::internal::v1::RaftRequest;
use leasehold_wire::internal::v1::raft_client::RaftClient;
use tokio::time::{sleep, timeout};

use crate::bug::InjectedBug;
use crate::world::{CurrentLeader, MembersWorld, STEP_TIMEOUT};

/// A process finishes its earlier requests within this time.
const DRAIN_TIME: Duration = Duration::from_millis(500);
/// How long two processes run with one node id. It is longer than a lease.
const DUPLICATE_RUN_TIME: Duration = Duration::from_secs(6);
/// The maximum number of leases that two such processes may open in that time. Regression: each
/// ended the lease of the other 17 times a second.
const MAX_LEASE_OPENINGS: usize = 2;
/// The longest time between a backup and its restore. Some checkouts end in this time, and some
/// don't.
const MAX_BACKUP_AGE_MS: u64 = 9_000;

impl MembersWorld {
    /// A member moves to another address. Only one member does so at a time: if the cluster does
    /// not know of an earlier move yet, the operator reports that one instead.
    pub(crate) async fn move_address(&mut self) -> anyhow::Result<()> {
        let Some(leader) = self.leader() else { return Ok(()) };
        if self.nodes.values().any(|node| node.old_address.is_some()) {
            self.correct_addresses(&leader).await;
            return Ok(());
        }
        let status = &leader.status;
        let moving_node =
            self.pick_node(|node| node.has_intact_disk && status.member(NodeId(node.id)).is_some());
        let Some(id) = moving_node else { return Ok(()) };
        self.count_fault("node moved to another address");
        self.crash(id);
        let node = self.nodes.get_mut(&id).context("the moving node is unknown")?;
        let port = node.address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
        let new_address = format!("n{id}:{}", port.context("its address has no port")? + 1);
        node.old_address = Some(std::mem::replace(&mut node.address, new_address.clone()));
        node.advertised_address = new_address;
        self.start(id).await
    }

    /// Tells the cluster the new addresses of nodes that have moved. Until then, a node can also be
    /// reached at its old address.
    pub(crate) async fn correct_addresses(&mut self, leader: &CurrentLeader) {
        for node in self.nodes.values_mut().filter(|node| node.process.is_some()) {
            let (Some(old_address), Ok(peer_address)) = (&node.old_address, node.address.parse())
            else {
                continue;
            };
            let change = MembershipChange::SetAddress { peer_address };
            let request =
                leader.member.membership.change(NodeId(node.id), change, OperatorOrder::default());
            if let Ok(Ok(_)) = timeout(STEP_TIMEOUT, request).await {
                self.trace.record(format_args!("node {} is reached at {}", node.id, node.address));
                self.network.stop_listening(old_address);
                node.old_address = None;
            }
        }
    }

    /// A node's directory moves to another disk.
    pub(crate) async fn move_directory(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_node(|_| true) else { return Ok(()) };
        self.count_fault("directory moved to another disk");
        self.crash(id);
        let node = self.nodes.get_mut(&id).context("the moving node is unknown")?;
        node.directory = node.directory.copy();
        self.start(id).await
    }

    /// The only node of a cluster is restored from a backup, while engines use units that it has
    /// granted since the backup.
    pub(crate) async fn restore_only_node(&mut self, id: u64) -> anyhow::Result<()> {
        let backup = self.nodes.get(&id).context("the first node is unknown")?.directory.copy();
        sleep(Duration::from_millis(self.rng.below(MAX_BACKUP_AGE_MS))).await;
        self.count_fault("only node restored from a backup");
        self.crash(id);
        self.reset_applied_history();
        // Under this bug, the node does not know that its directory was restored.
        let is_marked_restored = self.bug != Some(InjectedBug::RestoredGrantsAtOnce);
        let node = self.nodes.get_mut(&id).context("the first node is unknown")?;
        node.directory = if is_marked_restored { backup.mark_restored() } else { backup };
        self.trace.record(format_args!("node {id} is restored"));
        self.start(id).await
    }

    /// An operator starts a node from a copy of its directory, although the original process still
    /// runs. For Raft, the two are one voter with two votes, which nothing can repair. So this
    /// happens only while all others run, and no election takes place meanwhile.
    pub(crate) async fn run_duplicate_process(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
        let Some(leader) = self.leader().filter(|leader| leader.id != id) else { return Ok(()) };
        let is_running =
            |id: &NodeId| self.nodes.get(&id.0).is_some_and(|node| node.process.is_some());
        if !leader.status.voters.keys().all(is_running) {
            return Ok(());
        }
        self.count_fault("second process on a copy of a directory");
        self.network.stop_faults();
        let node = self.nodes.get_mut(&id).context("the copied node is unknown")?;
        let original = node.process.take().context("the copied node does not run")?;
        // The original keeps sending, but gets no more requests. Those in flight finish before the
        // directory is copied.
        for address in node.old_address.iter().chain([&node.address]) {
            self.network.stop_listening(address);
        }
        sleep(DRAIN_TIME).await;
        node.directory = original.directory.copy();
        self.start(id).await?;
        self.trace.record(format_args!("node {id} has a duplicate process"));
        let openings_before = count_lease_openings(&leader, id);
        sleep(DUPLICATE_RUN_TIME).await;
        let openings = count_lease_openings(&leader, id).saturating_sub(openings_before);
        original.end(&self.network);
        self.network.resume_faults();
        anyhow::ensure!(
            openings <= MAX_LEASE_OPENINGS,
            "two processes of node {id} have opened its lease {openings} times"
        );
        Ok(())
    }

    /// A sender with all secrets of a member asks for a vote in the highest possible term. No node
    /// may accept that.
    pub(crate) async fn request_vote_in_max_term(&mut self) -> anyhow::Result<()> {
        let Some(from) = self.pick_node(|node| node.process.is_some()) else { return Ok(()) };
        let Some(to) = self.pick_node(|node| node.id != from) else { return Ok(()) };
        let address = self.nodes.get(&to).context("the receiving node is unknown")?.address.clone();
        let process = self.nodes.get(&from).and_then(|node| node.process.as_ref());
        let process = process.context("the sending node does not run")?;
        let Some(header) = process.member.consensus.header_for(NodeId(to)) else { return Ok(()) };
        let channel = self.network.dial(process.number)(&address);
        self.count_fault("vote requested in the highest possible term");
        let request =
            RaftRequest { header: Some(header), payload: max_term_vote_request()?.into() };
        let response = timeout(STEP_TIMEOUT, RaftClient::new(channel).vote(request)).await;
        anyhow::ensure!(
            !matches!(response, Ok(Ok(_))),
            "node {to} accepted the highest possible term"
        );
        Ok(())
    }
}

/// How often node `id` has opened a lease (its right to grant license units), according to the
/// events in the leader's ledger.
fn count_lease_openings(leader: &CurrentLeader, id: u64) -> usize {
    leader.member.consensus.read(|replica| {
        let events = replica.ledger.events();
        let is_opening_of_node = |kind: &EventKind| {
            matches!(kind, EventKind::LeaseOpened { node, .. } if *node == NodeId(id))
        };
        events.filter(|event| is_opening_of_node(&event.kind)).count()
    })
}
