//! Who leads, for operators. If there is no leader, they learn how old this node's picture of the
//! cluster is, and which voters answer.

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_core::analysis::loss::VoterHealth;
use leasehold_core::ledger::Replica;
use leasehold_core::time::Moment;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_proto::v1;
use tokio::time::Instant;

/// How long to wait for an election if a majority answers. With the default timings, an election is
/// over within two seconds.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn build_response(reach: &NodeContext, clock: &Clock) -> v1::ShowLeaderResponse {
    let began = Instant::now();
    loop {
        if let Some(leader) = reach.leader_id().await {
            return v1::ShowLeaderResponse { leader: Some(leader.0), leaderless: None };
        }
        if reach.consensus.read(|replica| replica.ledger.bootstrap_config().is_none()) {
            return v1::ShowLeaderResponse::default();
        }
        let votes = reach.poll_voters().await;
        if !votes.has_quorum() || began.elapsed() > ELECTION_WAIT_TIMEOUT {
            let (now, wall_ms) = (Moment(clock.now()), clock.wall_ms());
            let leaderless =
                reach.consensus.read(|replica| wire_leaderless(replica, now, wall_ms, &votes));
            return v1::ShowLeaderResponse { leader: None, leaderless: Some(leaderless) };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn wire_leaderless(
    replica: &Replica,
    now: Moment,
    wall_ms: i64,
    votes: &VoterHealth,
) -> v1::Leaderless {
    let voters = votes.0.iter().map(|(node, answers)| v1::Voter {
        node_id: node.0,
        site: replica.ledger.site_of(*node).map(ToString::to_string).unwrap_or_default(),
        answers: *answers,
    });
    // A node that was restarted knows the time since the last heartbeat only from the time of day.
    let by_wall_clock = wall_ms.saturating_sub(replica.ledger.wall_ms());
    let by_wall_clock = u64::try_from(by_wall_clock).unwrap_or(0);
    v1::Leaderless {
        picture_age_ms: now.since(replica.applied_times.clock_advanced_at()).max(by_wall_clock),
        voters: voters.collect(),
        needed: u32::try_from(votes.quorum_size()).unwrap_or(u32::MAX),
    }
}
