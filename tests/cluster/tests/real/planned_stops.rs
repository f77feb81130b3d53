//! A leader that a service manager stops hands over to another voter at once. It chooses one that
//! answers, and that is not being stopped as well.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leasehold_cluster_tests::{Cluster, ClusterSettings, wait_until};
use leasehold_proto::v1::SetNodeAddressRequest;
use leasehold_proto::v1::admin_client::AdminClient;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

const NODE_COUNT: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(20);

/// What happens to another voter just before the leader is stopped.
#[derive(Clone, Copy, Debug)]
enum OtherVoterFault {
    Nothing,
    OneIsPaused,
    OneIsStopped,
}

/// `make slow T=stops` stops the leader 50 times, and keeps the output.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_hands_over_to_a_voter_that_answers_and_is_not_stopping() {
    let stops = std::env::var("LEASEHOLD_STOPS").map_or(3, |stops| stops.parse().unwrap());
    let mut cluster =
        Cluster::start(ClusterSettings::standard(), NODE_COUNT, &[("asr.tier1", 10)]).await;
    let (mut longest, mut missed) = (Vec::new(), Vec::new());
    for stop in 0..stops {
        let kinds =
            [OtherVoterFault::OneIsPaused, OtherVoterFault::OneIsStopped, OtherVoterFault::Nothing];
        let meanwhile = kinds[stop % kinds.len()];
        let leader = cluster.leader(1).await;
        // A leader that compares only logs would choose this node: the last of equal voters.
        let other = (1..=NODE_COUNT).rfind(|id| *id != leader).unwrap();
        let asked = (1..=NODE_COUNT).find(|id| ![leader, other].contains(id)).unwrap();
        let commits = CommitProbe::start(&mut cluster, asked).await;
        let said = cluster.log_length(leader);
        match meanwhile {
            OtherVoterFault::Nothing => {}
            OtherVoterFault::OneIsPaused => cluster.process(other).pause(),
            OtherVoterFault::OneIsStopped => cluster.process(other).terminate(),
        }
        cluster.stop(leader).await;
        let next = wait_until("another node leads", TIMEOUT, async || {
            let next = cluster.status(asked).await.leader?;
            (next != leader).then_some(next)
        })
        .await;
        longest.push((commits.finish().await, meanwhile));
        let log = cluster.log_since(leader, said);
        let is_healthy = matches!(meanwhile, OtherVoterFault::Nothing) || next != other;
        if !is_healthy || !log.contains(&format!("successor={next}")) {
            missed.push(format!("{meanwhile:?}: node {leader} made way for a wrong node, {next}"));
        }

        cluster.discard(leader);
        cluster.start_node(leader);
        match meanwhile {
            OtherVoterFault::Nothing => {}
            OtherVoterFault::OneIsPaused => cluster.process(other).resume(),
            OtherVoterFault::OneIsStopped => {
                cluster.stop(other).await;
                cluster.start_node(other);
            }
        }
        for id in 1..=NODE_COUNT {
            cluster.wait_until_ready(id).await;
        }
    }
    longest.sort_by_key(|(without, _)| *without);
    let (without, meanwhile) = longest.last().expect("some stops");
    let middle = longest[longest.len() / 2].0;
    println!(
        "{stops} stops: without a commit for {middle:?} in the middle, for {without:?} at most ({meanwhile:?}); \
         {} did not go as wanted",
        missed.len()
    );
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Sends one order after another, each of which needs a commit.
struct CommitProbe {
    stop: Arc<AtomicBool>,
    max_gap: JoinHandle<Duration>,
}

impl CommitProbe {
    async fn start(cluster: &mut Cluster, asked: u64) -> Self {
        let admin = cluster.admin_client(asked).await;
        let address = cluster.layout(asked).ports.peers.to_string();
        let stop = Arc::<AtomicBool>::default();
        let longest = tokio::spawn(commit_until_stopped(admin, asked, address, Arc::clone(&stop)));
        Self { stop, max_gap: longest }
    }

    /// The longest time between two commits.
    async fn finish(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.max_gap.await.expect("the task does not panic")
    }
}

/// Sends orders until `stop`. Returns the longest time between two commits.
async fn commit_until_stopped(
    mut admin: AdminClient<Channel>,
    node_id: u64,
    peer_address: String,
    stop: Arc<AtomicBool>,
) -> Duration {
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    loop {
        let request = SetNodeAddressRequest {
            node_id,
            peer_address: peer_address.clone(),
            ..SetNodeAddressRequest::default()
        };
        // If an order fails because of an election, the next one replaces it.
        if admin.set_node_address(request).await.is_ok() {
            longest = longest.max(last.elapsed());
            last = Instant::now();
            if stop.load(Ordering::Relaxed) {
                return longest;
            }
        }
    }
}
