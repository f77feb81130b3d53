//! Tests of the actors together: leases are renewed and the leader's timers fire under any load,
//! and a killed process loses little of the usage that it has counted.
//!
//! The fixture is a one-node cluster in this process, with its Raft log in memory. Other tests of
//! this crate use it too.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use leasehold_actor::CancellationToken;
use leasehold_clock::{Clock, SimulatedClock};
use leasehold_consensus::testing::{MemoryDisk, SyncBehavior};
use leasehold_consensus::{Consensus, ConsensusConfig, DirectoryIdentity, Peer};
use leasehold_grantor::message::{CheckoutItem, GrantorResponse};
use leasehold_grantor::{EngineSlot, GrantorConfig};
use leasehold_history::calendar::Calendar;
use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::{ClientId, Incarnation, NodeId, ProcessId, RequestId};
use leasehold_ledger::testing::fixture::vendor_key;
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::UsageCounter;
use leasehold_ledger::usage::journal::Journal;
use leasehold_ledger::{Replica, SupportedLevels};
use leasehold_local_cluster::vendor;
use leasehold_messages::FeatureUnits;
use leasehold_storage::{
    DataDirectory, DirectoryOpenOptions, MembershipState, MembershipStore, OpenError,
    StoredJournal, read_usage,
};
use tokio::sync::Mutex;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout};

use crate::actors::grantor::{GrantorIdentity, GrantorTask};
use crate::actors::journal::{JournalTask, journal_mailbox};
use crate::member::{Member, MemberParts};
use crate::peers::Dialer;

const NODE: NodeId = NodeId(1);
const MAX_SYNC_TIME: Duration = Duration::from_millis(2);
/// How long to wait for things that take a second at most.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps the node's membership state in memory, in the place of a data directory.
struct InMemoryMetadata(MembershipState);

impl MembershipStore for InMemoryMetadata {
    fn read_seal(&self) -> Result<Option<Vec<u8>>, OpenError> {
        Ok(None)
    }

    fn write_seal(&mut self, _seal: &[u8]) -> Result<(), OpenError> {
        unreachable!("these tests recover nothing")
    }

    fn set_rehearsal(&mut self, _is_rehearsal: bool) -> Result<(), OpenError> {
        unreachable!("these tests restore nothing")
    }

    fn node(&self) -> NodeId {
        NODE
    }

    fn membership_state(&self) -> MembershipState {
        self.0
    }

    fn set_membership_state(&mut self, state: MembershipState) -> Result<(), OpenError> {
        self.0 = state;
        Ok(())
    }

    fn record_lease_opened(&self, _process: ProcessId) -> Result<(), OpenError> {
        Ok(())
    }
}

/// Starts a node that belongs to no cluster yet.
pub(crate) async fn single_member() -> Member {
    single_member_with(Clock::Steady, SupportedLevels::THIS_BUILD).await
}

/// The same, with another clock, or as another version of the software that supports these format
/// levels.
pub(crate) async fn single_member_with(clock: Clock, levels: SupportedLevels) -> Member {
    let (member, grantor) = single_member_with_idle_grantor(clock, levels).await;
    tokio::spawn(grantor.run(CancellationToken::new()));
    member
}

/// The same, but the caller has to run the grantor.
pub(crate) async fn single_member_with_idle_grantor(
    clock: Clock,
    levels: SupportedLevels,
) -> (Member, GrantorTask) {
    let config = ConsensusConfig {
        levels,
        heartbeat_ms: 50,
        election_min_ms: 150,
        election_max_ms: 300,
        ..ConsensusConfig::new(NODE)
    };
    let incarnation = Incarnation([1; 16]);
    let identity = DirectoryIdentity { incarnation, membership_state: MembershipState::Fresh };
    let disk = MemoryDisk::new(1, MAX_SYNC_TIME, SyncBehavior::AckAfterSync).open();
    let dialer = Dialer::InProcess(Arc::new(|address| panic!("no other node: {address}")));
    let transport = dialer.clone().transport();
    let consensus = Consensus::start_with_stores(config, identity, disk, clock.clone(), transport);
    let consensus = consensus.await.unwrap();
    let site = "east".parse().unwrap();
    let peer = Peer { address: "n1:7402".to_owned(), site, name: NODE.into(), incarnation };
    let identity = GrantorIdentity {
        config: GrantorConfig { node: NODE, site: peer.site.clone(), max_units_per_client: None },
        is_witness: false,
        process: ProcessId([1; 16]),
        former_processes: Vec::new(),
        lost_checkout_ttl_ms: None,
        record_disk: Default::default(),
        record_lease_opened: Arc::new(|_| Box::pin(ready(()))),
    };
    let directory = Arc::new(Mutex::new(InMemoryMetadata(MembershipState::Fresh)));
    let calendar = Calendar::default();
    let purpose = crate::purpose::Purpose::Production;
    let parts = MemberParts {
        pseudonyms: None,
        clients: Default::default(),
        peer,
        identity,
        purpose,
        clock,
        calendar,
        consensus,
        dialer,
        directory,
        formation: None,
    };
    let (member, tasks) = Member::new(parts);
    // No survey runs, because there is no other node.
    member.context.first_survey.cancel();
    tokio::spawn(tasks.proposals.run(CancellationToken::new()));
    tokio::spawn(tasks.allocator.run(CancellationToken::new()));
    (member, tasks.grantor)
}

pub(crate) async fn bootstrap(member: &Member) {
    let timings = Timings { heartbeat_ms: 100, ..Timings::default() };
    let trusted_keys = vec![vendor_key().verifying_key().to_bytes()];
    member
        .bootstrapper(timings)
        .bootstrap(None, trusted_keys, &OperatorOrder::default())
        .await
        .unwrap();
}

/// Bootstraps a cluster that has ten units of this feature.
pub(crate) async fn bootstrap_with_feature(member: &Member, feature: &str) {
    bootstrap(member).await;
    let cluster =
        member.consensus.read(|replica| replica.ledger.bootstrap_config().unwrap().cluster);
    let set = vendor::production_set("all", None, [(feature, 10)]).unwrap();
    let entitlement = vendor::entitlement(cluster, 1, vec![set]).unwrap();
    let install = Command::install_entitlement(entitlement.sign(&vendor_key()));
    member.context.proposals.propose(vec![install]).await.unwrap();
}

/// Waits until the ledger, as this node has applied it, meets a condition.
async fn wait_until(member: &Member, what: &str, condition: impl Fn(&Replica) -> bool) {
    let mut applied = member.consensus.subscribe_applied();
    let satisfied = async {
        while !member.consensus.read(&condition) {
            applied.changed().await.unwrap();
        }
    };
    assert!(
        timeout(WAIT_TIMEOUT, satisfied).await.is_ok(),
        "waited {WAIT_TIMEOUT:?} in vain for {what}"
    );
}

/// The number of the node's newest heartbeat that was applied, or 0.
fn newest_heartbeat(replica: &Replica) -> u64 {
    let lease = replica.ledger.node(NODE).and_then(|node| node.lease.as_ref());
    let newest = lease.and_then(|lease| replica.applied_times.last_heartbeat(NODE, lease.epoch));
    newest.map_or(0, |(seq, _)| seq)
}

#[tokio::test]
async fn a_lease_is_renewed_while_the_inbox_of_the_grantor_is_never_empty() {
    let member = single_member().await;
    bootstrap(&member).await;
    wait_until(&member, "the first heartbeat", |replica| newest_heartbeat(replica) > 0).await;
    // More requests than the grantor handles in one batch.
    for _ in 0..1_000 {
        let grantor = member.grantor.clone();
        tokio::spawn(async move { while grantor.recall(Vec::new()).await.is_ok() {} });
    }
    yield_now().await;
    let before = member.consensus.read(newest_heartbeat);
    wait_until(&member, "five more heartbeats", |replica| newest_heartbeat(replica) >= before + 5)
        .await;
}

#[tokio::test]
async fn the_leader_does_what_is_due_while_the_inbox_of_the_allocator_is_never_empty() {
    let member = single_member().await;
    for _ in 0..1_000 {
        let allocator = member.context.allocator.clone();
        tokio::spawn(async move {
            loop {
                allocator.node_reports().await;
            }
        });
    }
    bootstrap(&member).await;
    wait_until(&member, "the leader's `Day`", |replica| replica.ledger.today().is_some()).await;
}

#[tokio::test]
async fn a_heartbeat_does_not_wait_for_all_earlier_proposals() {
    let member = single_member().await;
    bootstrap(&member).await;
    let mut bulk = JoinSet::new();
    for _ in 0..100 {
        let proposals = member.context.proposals.clone();
        let envelope = vec![7; 100_000];
        bulk.spawn(
            async move { proposals.propose(vec![Command::install_entitlement(envelope)]).await },
        );
    }
    yield_now().await;
    let heartbeat = Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 0, elapsed_ms: 0 };
    member.context.proposals.propose(vec![heartbeat]).await.unwrap();
    let committed = std::iter::from_fn(|| bulk.try_join_next()).count();
    // Commits that were in progress before the heartbeat may end first.
    assert!(committed <= 50, "{committed} of 100 large proposals came before the heartbeat");
}

/// The journal actor takes new counts five times a second. This test begins right after it has done
/// so, and kills it 200 ms later.
#[tokio::test(start_paused = true)]
async fn what_a_node_has_counted_is_on_its_disk_after_200_ms() {
    let started_at = Instant::now();
    let wall_ms = Clock::Steady.wall_ms();
    let clock = Clock::Simulated(SimulatedClock::new(move || {
        let ms = i64::try_from(started_at.elapsed().as_millis()).unwrap();
        (ms.unsigned_abs(), wall_ms + ms)
    }));
    let member = single_member_with(clock, SupportedLevels::THIS_BUILD).await;
    bootstrap_with_feature(&member, "cpa").await;
    let item = |request| CheckoutItem {
        request: RequestId([request; 16]),
        client: ClientId(1),
        lines: vec![FeatureUnits { feature: "cpa".parse().unwrap(), units: 1 }],
        wait_ms: 2_000,
        engine_build: None,
        is_optional: false,
        tenant: None,
        engine: EngineSlot::default(),
    };
    let is_granted = async |request| {
        let answers = member.grantor.checkout(ClientId(1), vec![Ok(item(request))]).await.unwrap();
        matches!(answers[..], [GrantorResponse::Granted { .. }])
    };
    // The first checkout succeeds once the node has a lease and units.
    let mut request_number = 1;
    while !is_granted(request_number).await {
        sleep(Duration::from_millis(100)).await;
        request_number += 1;
    }

    // Start the journal actor, grant a second checkout, and kill the actor 200 ms later.
    let home = tempfile::tempdir().unwrap();
    let options = DirectoryOpenOptions {
        node: NODE,
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let store = DataDirectory::open(home.path(), options).unwrap().usage_store();
    let (_handle, inbox) = journal_mailbox();
    let journal = JournalTask::new(inbox, member.context.clone(), store);
    let journal = tokio::spawn(journal.run(CancellationToken::new()));
    sleep(Duration::from_millis(1)).await;
    assert!(is_granted(request_number + 1).await);
    sleep(Duration::from_millis(200)).await;
    journal.abort();
    assert!(journal.await.unwrap_err().is_cancelled());

    // The saved journal and the ledger's totals together must have both checkouts.
    let StoredJournal::Value(saved) = read_usage(home.path()).unwrap() else {
        panic!("nothing is saved")
    };
    let saved = Journal::from_bytes(&saved).unwrap();
    let counted = member.consensus.read(|replica| {
        let usage = replica.ledger.usage();
        usage.unaggregated_usage(usage.totals.series, &[saved]).plus(&usage.totals.counted)
    });
    assert_eq!(counted.sum().get(UsageCounter::Checkouts), 2);
}
