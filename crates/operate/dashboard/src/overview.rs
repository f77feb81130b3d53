//! Fetches the snapshot of the cluster from which every page is rendered, and makes the pages' headline.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use leasehold_display::format_rough_duration;
use leasehold_health::{ClusterOverview, Grade, Verdict};
use leasehold_pages::Headline;
use leasehold_wire::v1;
use tonic::Status;

use crate::api::InProcessApi;
use crate::view::problem::tone;

pub(crate) async fn fetch(api: &InProcessApi) -> Result<ClusterOverview, Status> {
    let brief = v1::StatusRequest { is_brief: true };
    let mut status = api.admin().status(brief).await?.into_inner();
    let leaderless = match status.leader {
        Some(_) => None,
        None => {
            let request = v1::ShowLeaderRequest { skip_election_wait: true };
            api.admin().show_leader(request).await?.into_inner().leaderless
        }
    };
    if status.leader.is_none() && leaderless.is_none() {
        // An election has ended between the two requests.
        status = api.admin().status(brief).await?.into_inner();
    }
    // A node that belongs to no cluster rejects these two requests, so errors give defaults.
    let failover = api.failover().show_failover(v1::ShowFailoverRequest {}).await;
    let cloud = api.cloud().cloud_status(v1::CloudStatusRequest {}).await;
    let mut overview = ClusterOverview {
        leaderless,
        time_zone: TimeZone::get(&status.time_zone).unwrap_or(TimeZone::UTC),
        ..ClusterOverview::from_status(status)
    };
    overview.set_failover(failover.map(tonic::Response::into_inner).unwrap_or_default());
    overview.set_cloud(cloud.map(tonic::Response::into_inner).unwrap_or_default());
    Ok(overview)
}

/// The top of every page: the cluster's health, and the source and age of the numbers.
pub(crate) fn headline(overview: &ClusterOverview) -> Headline {
    let Verdict { grade, sentence } = if overview.is_removed() {
        let sentence = "This node was removed. Open the dashboard of another node.".to_owned();
        Verdict { grade: Grade::Warn, sentence }
    } else {
        overview.verdict()
    };
    let leader = overview.status.leader.map_or("none".to_owned(), |id| overview.node_name(id));
    // Without a leader, the state is as old as the last heartbeat that this node has applied.
    // `picture_age_ms` is that age. Otherwise, the age is that of the oldest node statistics.
    let leaderless_age_ms =
        overview.leaderless.as_ref().map(|leaderless| leaderless.picture_age_ms);
    let age_ms = leaderless_age_ms.or(overview.status.figures_age_ms).unwrap_or(0);
    let cached_for_ms = u64::try_from(overview.fetched_at.elapsed().as_millis()).unwrap_or(0);
    let incomplete_notice =
        if overview.status.cluster_wide { "" } else { " Some nodes' numbers are missing." };
    let time = overview.format_time(Timestamp::now().as_millisecond());
    let source = format!(
        "Answered by {} at {time}, with numbers up to {} old.{incomplete_notice} Leader: {leader}.",
        overview.node_name(overview.status.answering_node),
        format_rough_duration(age_ms.saturating_add(cached_for_ms)),
    );
    Headline {
        tone: tone(grade),
        sentence,
        source,
        time,
        time_zone: overview.time_zone.iana_name().unwrap_or("UTC").to_owned(),
        is_outdated: overview.leaderless.is_some(),
        is_development: overview.status.is_development,
    }
}
