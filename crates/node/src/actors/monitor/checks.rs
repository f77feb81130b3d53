//! The checks of `/readyz`: whether engines should use this node, and if not, why. The gRPC
//! health, for load balancers, probes and engines, follows these checks.

use leasehold_actor::{BoxError, CancellationToken};
use leasehold_core::desk::DeskStatus;
use leasehold_core::entitlement::Date;
use leasehold_core::ledger::event::Override;
use leasehold_core::ledger::{Contract, Drain, Ledger};
use leasehold_core::time::Moment;
use leasehold_storage::DirectoryState;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::Monitor;
use crate::http::{NEW_CHECKOUTS, Readiness, SITE_OPEN};

/// The names of the checks.
pub const CHECKS: [&str; 7] =
    ["founded", "leader_known", "entitled", "lending", "certificate", SITE_OPEN, NEW_CHECKOUTS];

impl Monitor {
    pub(super) fn update_readiness(&self, desk: &DeskStatus, has_leader: bool) {
        let (is_founded, is_entitled, drained) = self.reach.consensus.read(|replica| {
            let ledger = &replica.ledger;
            let site = ledger.site_of(self.reach.node);
            let drain = ledger.sites().find(|(name, _)| Some(*name) == site);
            let drain = drain.and_then(|(name, site)| {
                Some((name, site.drain.as_ref().filter(|_| site.is_drained())?))
            });
            let drained = drain.map(|(name, drain)| drained(ledger, name.as_str(), drain));
            (ledger.founding().is_some(), ledger.installed().is_some(), drained)
        });
        let now = Moment(self.clock.now());
        let is_alone = desk.is_alone(now);
        let is_leased = desk.lend_until.is_some_and(|until| now < until) && !desk.is_diverged;
        let is_lending = is_leased || is_alone;
        let set = |name, ok: bool, missing: &str| {
            self.readiness.set(name, ok, if ok { "yes" } else { missing });
        };
        let lost = self.reach.consensus.lost_membership().map(|lost| lost.to_string());
        let advice = lost.unwrap_or_else(|| how_to_belong(self.reach.consensus.standing()));
        set("founded", is_founded, &advice);
        // An isolated site keeps granting its own units without a leader, so it must
        // stay ready for its engines.
        set(
            "leader_known",
            has_leader || is_alone,
            "no leader is known: is a majority of nodes up?",
        );
        set("entitled", is_entitled, "no entitlement: run `leasehold entitlement install FILE`");
        set("lending", is_lending, why_not_lending(desk, now));
        let expired = self.certificates.expired_for_engines().map(|(file, at)| {
            let file = file.display();
            format!("engines can't connect, because {file} has expired on {at}: renew it")
        });
        set("certificate", expired.is_none(), &expired.unwrap_or_default());
        set(SITE_OPEN, drained.is_none(), &drained.unwrap_or_default());
        let denial = self.reach.consensus.read(|replica| why_all_are_denied(&replica.ledger));
        set(NEW_CHECKOUTS, denial.is_none(), denial.unwrap_or_default());
    }
}

/// Why the cluster denies every new checkout, if it does although it has an entitlement.
fn why_all_are_denied(ledger: &Ledger) -> Option<&'static str> {
    let is_running = ledger.sets().iter().any(|(_, set)| set.contract == Contract::Running);
    if ledger.has_lapsed() {
        Some(
            "the vendor could not be reached for too long (CONTACT_LAPSED): see `leasehold cloud status`",
        )
    } else if ledger.installed().is_some() && !is_running {
        Some("no license set has a running contract: see `leasehold set list`")
    } else {
        None
    }
}

fn why_not_lending(desk: &DeskStatus, now: Moment) -> &'static str {
    if desk.is_diverged {
        "this node's ledger differs from the others': remove it and join under a new id"
    } else if desk.waits_until.is_some_and(|until| now < until) {
        "the data directory was restored: the node waits until no unit that was granted after \
         the backup can be in use"
    } else if desk.is_fenced {
        "an operator has fenced this node: `leasehold node unfence` lets it grant units again"
    } else if desk.is_held_off {
        "another process has this node's lease: this process waits until that lease ends. If \
         it never ends, two processes run under this node's id: stop one"
    } else {
        "the node has no live lease: it can't reach the leader"
    }
}

/// Says who has drained a site, why, and until when.
fn drained(ledger: &Ledger, site: &str, drain: &Drain) -> String {
    let Override { order, .. } = &drain.word;
    let ends = match drain.until_ms {
        // The ledger's clock has no date, so the time that is left is added to the time of day.
        Some(until_ms) => {
            let left_ms = until_ms.saturating_sub(ledger.clock_ms());
            let left_ms = i64::try_from(left_ms).unwrap_or(i64::MAX);
            format!("until {}", minute(ledger.wall_ms().saturating_add(left_ms)))
        }
        None => format!("until `leasehold site resume {site}`"),
    };
    let reason = if order.reason.as_str().is_empty() { "" } else { ": " };
    format!("{} has drained site {site} {ends}{reason}{}", order.by, order.reason)
}

/// A Unix time as a date with hours and minutes, such as `2026-12-24 03:15 UTC`.
fn minute(unix_ms: i64) -> String {
    let day = Date::of_unix_ms(unix_ms).map(|day| day.to_string()).unwrap_or_default();
    let minutes = unix_ms.div_euclid(60_000).rem_euclid(24 * 60);
    format!("{day} {:02}:{:02} UTC", minutes / 60, minutes % 60)
}

/// The next step for a node that has no ledger yet. After a join this must never be `init`, which
/// would found a second cluster.
fn how_to_belong(standing: DirectoryState) -> String {
    match standing {
        DirectoryState::Fresh => {
            "no cluster yet: run `leasehold cluster init` at one node, `leasehold cluster join` at \
             the others"
                .to_owned()
        }
        DirectoryState::Founding { .. } => {
            "the founding was interrupted: run `leasehold cluster init` again".to_owned()
        }
        DirectoryState::Joining { cluster } => format!(
            "it has asked to join cluster {cluster}, and does not know yet whether it was admitted: \
             run `leasehold cluster join` again"
        ),
        DirectoryState::Member { cluster, .. } => {
            format!("it is a member of cluster {cluster}, and has not got its ledger yet: wait")
        }
    }
}

/// The name of the engines' API in the health service.
pub const LICENSING: &str = "leasehold.v1.Licensing";
/// The name under which a node reports whether it grants new checkouts.
const CHECKOUT: &str = "leasehold.v1.Licensing/Checkout";

/// Makes the health follow the readiness checks, until `stop`.
///
/// # Errors
/// None.
pub async fn follow_readiness(
    health: HealthReporter,
    readiness: Readiness,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let mut checks = readiness.observe();
    loop {
        publish_health(&health, &readiness).await;
        if stop.run_until_cancelled(checks.changed()).await.is_none() {
            // Engines and load balancers must learn of a stop before the services end.
            publish_not_serving(&health).await;
            return Ok(());
        }
    }
}

/// A node of a drained site keeps serving, except for new checkouts. A load balancer that dropped
/// the node would cut off running calls, which renew there.
async fn publish_health(health: &HealthReporter, readiness: &Readiness) {
    set(health, readiness.can_serve(), readiness.grants_new()).await;
}

/// Reports that the node serves nothing: it is starting or being stopped.
pub async fn publish_not_serving(health: &HealthReporter) {
    set(health, false, false).await;
}

async fn set(health: &HealthReporter, can_serve: bool, grants_new: bool) {
    // The whole server has an empty name. Probes and load balancers ask for it by default.
    for (service, is_serving) in [("", can_serve), (LICENSING, can_serve), (CHECKOUT, grants_new)] {
        let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        health.set_service_status(service, status).await;
    }
}

#[cfg(test)]
mod tests {
    use tonic::Request;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_server::Health;
    use tonic_health::server::HealthService;

    use super::{minute, *};
    use crate::http::RESPONSIVE;

    #[test]
    fn the_end_of_a_drain_is_shown_with_its_minute() {
        assert_eq!(minute(1_798_082_105_000), "2026-12-24 03:15 UTC");
    }

    #[tokio::test]
    async fn a_node_that_grants_nothing_new_still_serves_running_calls_unless_it_hangs() {
        let (health, readiness) = (HealthReporter::new(), Readiness::requiring(&["lending"]));
        let service = HealthService::from_health_reporter(health.clone());
        let steps = [
            ("starting", Some("lending"), [false; 3]),
            ("ready", None, [true; 3]),
            ("drained", Some(SITE_OPEN), [true, true, false]),
            ("contact has lapsed", Some(NEW_CHECKOUTS), [true, true, false]),
            ("a loop hangs", Some(RESPONSIVE), [false; 3]),
        ];
        for (step, failing, expected) in steps {
            for check in ["lending", SITE_OPEN, NEW_CHECKOUTS, RESPONSIVE] {
                readiness.set(check, failing != Some(check), "");
            }
            publish_health(&health, &readiness).await;
            for (name, expected) in ["", LICENSING, CHECKOUT].into_iter().zip(expected) {
                let request = Request::new(HealthCheckRequest { service: name.to_owned() });
                let status = service.check(request).await.unwrap().into_inner().status();
                assert_eq!(status == ServingStatus::Serving.into(), expected, "{step}: {name:?}");
            }
        }
    }
}
