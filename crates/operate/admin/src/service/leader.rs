//! Answers the `ShowLeader` request: which node is the Raft leader. If there is none, the operator
//! learns how stale this node's state is, and which voters are reachable.

use std::time::Duration;

use leasehold_analysis::loss::VoterHealth;
use leasehold_clock::Clock;
use leasehold_ledger::Ledger;
use leasehold_ledger::Replica;
use leasehold_ledger::time::Moment;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1;
use tokio::time::Instant;

/// How long to wait for an election if a majority answers. With the default timings, an election is
/// over within two seconds.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls for a leader. It keeps polling only while a quorum is reachable, because an election can
/// succeed only then.
pub(crate) async fn build_response(
    context: &NodeContext,
    clock: &Clock,
    request: v1::ShowLeaderRequest,
) -> v1::ShowLeaderResponse {
    let began = Instant::now();
    loop {
        if let Some(leader) = context.leader_with_quorum().await {
            return v1::ShowLeaderResponse { leader: Some(leader.0), leaderless: None };
        }
        // The node belongs to no cluster yet, so there are no voters to ask.
        if context.consensus.read(|replica| replica.ledger.bootstrap_config().is_none()) {
            return v1::ShowLeaderResponse::default();
        }
        let voter_health = if request.skip_election_wait {
            context.survey_voters().await
        } else {
            context.poll_voters().await
        };
        let may_wait = !request.skip_election_wait && began.elapsed() <= ELECTION_WAIT_TIMEOUT;
        if !voter_health.has_quorum() || !may_wait {
            let now = Moment(clock.now());
            let wall_ms = clock.wall_ms();
            let leaderless = context
                .consensus
                .read(|replica| wire_leaderless(replica, now, wall_ms, &voter_health));
            return v1::ShowLeaderResponse { leader: None, leaderless: Some(leaderless) };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn wire_leaderless(
    replica: &Replica,
    now: Moment,
    wall_ms: i64,
    voter_health: &VoterHealth,
) -> v1::Leaderless {
    let admin_address =
        |node| replica.ledger.node(node)?.announced.as_ref()?.admin_address.as_ref();
    let voters = voter_health.0.iter().map(|(node, is_reachable)| v1::Voter {
        node_id: node.0,
        site: replica.ledger.site_of(*node).map(ToString::to_string).unwrap_or_default(),
        answers: *is_reachable,
        admin_address: admin_address(*node).map(ToString::to_string).unwrap_or_default(),
        is_fenced: replica.ledger.node(*node).is_some_and(|node| node.fence.is_some()),
    });
    // `picture_age_ms` is how stale this node's state is: the time since the last heartbeat that it
    // has applied. After a restart, only the wall clock shows that time, so the larger of the two
    // measurements is used.
    let wall_age_ms = wall_ms.saturating_sub(replica.ledger.wall_ms());
    let wall_age_ms = u64::try_from(wall_age_ms).unwrap_or(0);
    v1::Leaderless {
        picture_age_ms: now.since(replica.applied_times.clock_advanced_at()).max(wall_age_ms),
        voters: voters.collect(),
        needed: u32::try_from(voter_health.quorum_size()).unwrap_or(u32::MAX),
    }
}

pub(super) fn members(ledger: &Ledger) -> Vec<v1::Member> {
    let members = ledger.nodes().map(|(id, node)| {
        let announced = node.announced.as_ref().filter(|_| !node.removed);
        let admin_address = announced.and_then(|it| it.admin_address.clone());
        let engine_address =
            announced.and_then(|it| it.engine_address.clone()).filter(|_| !node.is_witness());
        v1::Member {
            node_id: id.0,
            name: node.name.to_string(),
            admin_address: admin_address.map_or_default(String::from),
            engine_address: engine_address.map_or_default(String::from),
        }
    });
    members.collect()
}
