//! The fixture of the Raft tests. A [`TestNode`] is a `Consensus` with its gRPC server on a
//! loopback port, on a real or an in-memory disk. All nodes run in the test's process, and count as
//! members of [`CLUSTER`] from their first start, so no test needs the join protocol.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_consensus::testing::MemoryDisk;
use leasehold_consensus::{
    AdmissionCallback, Consensus, ConsensusConfig, DirectoryIdentity, Leadership, Peer,
    ProposeError, connect_plaintext,
};
use leasehold_ledger::SupportedLevels;
use leasehold_ledger::command::{BootstrapConfig, Command, CommandOutcome};
use leasehold_ledger::id::{ClusterId, Generation, Incarnation, NodeId};
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::ports::free_address;
use leasehold_storage::{DataDirectory, DirectoryOpenOptions, MembershipState, MembershipStore};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
const GENERATION: Generation = Generation([8; 16]);
/// A deadline that correct nodes meet even on a busy machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct TestNode {
    pub(crate) consensus: Consensus,
    stop: CancellationToken,
    server: JoinHandle<()>,
}

impl TestNode {
    /// Starts a node with the data directory `data_dir`. Its peers reach it through `listener`.
    pub(crate) async fn start(
        config: ConsensusConfig,
        data_dir: &Path,
        listener: TcpListener,
    ) -> Self {
        let incarnation = incarnation(config.node.0);
        // One test simulates a disk rollback by copying a directory. The node rejects copies, so
        // each start passes `--moved`. That flag works only once, so delete its marker file.
        let _ = std::fs::remove_file(data_dir.join("said-moved"));
        let options = DirectoryOpenOptions {
            node: config.node,
            incarnation,
            was_moved: true,
            was_restored: false,
            is_rehearsal: false,
        };
        let mut directory = DataDirectory::open(data_dir, options).unwrap();
        if directory.membership_state() == MembershipState::Fresh {
            directory.begin_joining(CLUSTER).unwrap();
            directory.become_member(CLUSTER, GENERATION).unwrap();
        }
        let consensus = Consensus::start(config, &directory, Clock::Steady, connect_plaintext());
        Self::serve(consensus.await.unwrap(), listener)
    }

    /// Starts a member on a disk in memory.
    pub(crate) async fn start_in_memory(
        config: ConsensusConfig,
        disk: &MemoryDisk,
        listener: TcpListener,
    ) -> Self {
        let membership_state = MembershipState::Member { cluster: CLUSTER, generation: GENERATION };
        let identity =
            DirectoryIdentity { incarnation: incarnation(config.node.0), membership_state };
        let disk = disk.open();
        let transport = connect_plaintext();
        let consensus =
            Consensus::start_with_stores(config, identity, disk, Clock::Steady, transport).await;
        Self::serve(consensus.unwrap(), listener)
    }

    fn serve(consensus: Consensus, listener: TcpListener) -> Self {
        let stop = CancellationToken::new();
        let server = tonic::transport::Server::builder()
            .add_service(consensus.peer_service(|_| None, reject_admissions()))
            .serve_with_incoming_shutdown(
                TcpListenerStream::new(listener),
                stop.clone().cancelled_owned(),
            );
        let server = tokio::spawn(async { server.await.unwrap() });
        Self { consensus, stop, server }
    }

    /// Stops the node. Its Raft core stops first, so that the node is gone at once for the others.
    pub(crate) async fn stop(self) {
        self.consensus.shutdown().await;
        self.stop.cancel();
        // Peers keep their connections open, but a restart needs the listener's address.
        self.server.abort();
        drop(self.server.await);
    }

    pub(crate) async fn wait_until(
        &self,
        description: &str,
        condition: impl FnMut(&Leadership) -> bool,
    ) {
        let mut leadership = self.consensus.leadership();
        let waited = tokio::time::timeout(TEST_TIMEOUT, leadership.wait_for(condition)).await;
        assert!(waited.is_ok(), "{description}: {:?}", self.consensus.status());
    }

    pub(crate) async fn wait_until_ready(&self) {
        self.wait_until("leads and is ready", |leadership| leadership.is_ready).await;
    }

    /// Waits until this node has applied what `other` has.
    pub(crate) async fn wait_until_caught_up(&self, other: &Self) {
        let target = *other.consensus.subscribe_applied().borrow();
        let mut applied = self.consensus.subscribe_applied();
        let waited =
            tokio::time::timeout(TEST_TIMEOUT, applied.wait_for(|count| *count >= target)).await;
        assert!(waited.is_ok(), "goal {target}: {:?}", self.consensus.status());
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<CommandOutcome, ProposeError> {
        let mut outcomes = self.consensus.propose(vec![command], Duration::from_secs(5)).await?;
        Ok(outcomes.pop().expect("one command, one outcome"))
    }
}

/// Settings with short elections, because all nodes run on one machine.
pub(crate) fn config(node: u64) -> ConsensusConfig {
    ConsensusConfig {
        heartbeat_ms: 100,
        election_min_ms: 300,
        election_max_ms: 600,
        ..ConsensusConfig::new(NodeId(node))
    }
}

pub(crate) fn peer(node: u64, address: SocketAddr) -> Peer {
    let site = "east".parse().unwrap();
    let name = NodeId(node).into();
    let incarnation = incarnation(node);
    Peer { address: address.to_string(), site, name, incarnation }
}

fn incarnation(node: u64) -> Incarnation {
    Incarnation([u8::try_from(node).unwrap(); 16])
}

/// These nodes are members from the start.
fn reject_admissions() -> AdmissionCallback {
    Arc::new(|_, _| Box::pin(async { Err("no node joins here".to_owned()) }))
}

pub(crate) async fn listener() -> TcpListener {
    TcpListener::bind(free_address().unwrap()).await.unwrap()
}

/// The command that initializes the replicated state. If it is repeated, it changes nothing.
pub(crate) fn bootstrap_command() -> Command {
    Command::Bootstrap(BootstrapConfig {
        cluster: CLUSTER,
        timings: Timings::default(),
        receipt_key: [1; 32],
        trusted_keys: Vec::new(),
        level: SupportedLevels::THIS_BUILD.highest,
        contact_day_ms: leasehold_ledger::cloud::DAY_MS,
    })
}

/// A command that records `node` in the replicated state. It doesn't change Raft's membership.
pub(crate) fn admit_command(node: u64) -> Command {
    let site = "east".parse().unwrap();
    Command::Admit { node: NodeId(node), site, name: format!("node-{node}").parse().unwrap() }
}

/// A temporary directory that holds one data directory for each node.
pub(crate) struct TestDataRoot {
    directory: tempfile::TempDir,
}

impl TestDataRoot {
    pub(crate) fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn node_directory(&self, node: u64) -> PathBuf {
        self.directory.path().join(node.to_string())
    }
}

/// Starts a cluster of one node. The first start also bootstraps it.
pub(crate) async fn start_single(config: ConsensusConfig, data_root: &TestDataRoot) -> TestNode {
    let listener = listener().await;
    let members = BTreeMap::from([(NodeId(1), peer(1, listener.local_addr().unwrap()))]);
    let node = TestNode::start(config, &data_root.node_directory(1), listener).await;
    if !node.consensus.is_initialized().await.unwrap() {
        node.consensus.initialize(members).await.unwrap();
    }
    node.wait_until_ready().await;
    node
}
