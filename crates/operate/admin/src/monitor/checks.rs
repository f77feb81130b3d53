//! Evaluates the readiness checks behind `/readyz`: whether engines (the programs that check out
//! licenses) should use this node, and if not, why.
//!
//! The monitor calls [`Monitor::update_readiness`] on each tick. Its inputs are the ledger and the
//! status of the grantor (the actor that grants license units on this node). [`follow_readiness`]
//! mirrors the checks into the gRPC health service, for load balancers, probes and engines.
//!
//! A node grants units only while it has a lease from the leader. The exception is an *isolated*
//! node: it can't renew its lease, but may keep granting some of its own site's license sets: those
//! with an autonomy. Operators can *drain* a site (a data center), so that it grants nothing new.

use leasehold_actor::{BoxError, CancellationToken};
use leasehold_grantor::GrantorStatus;
use leasehold_ledger::event::OperatorOverride;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_ledger::{ContractPhase, DrainOrder, Ledger, NodeRecord};
use leasehold_node::floor;
use leasehold_node::formation::Formation;
use leasehold_storage::MembershipState;
use leasehold_types::entitlement::Date;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::Monitor;
use crate::http::{NEW_CHECKOUTS_CHECK, Readiness, SITE_OPEN_CHECK};
use crate::problems::recovery::sealed;
use crate::service::isolation::IsolatedNode;

/// The names of the checks, as `/readyz` prints them. `founded` means that the cluster is
/// bootstrapped, `entitled` that the vendor's license document (the entitlement) is installed, and
/// `lending` that this node may grant units. A node with a list of members also has the check `voter`.
pub const READINESS_CHECKS: [&str; 7] = [
    "founded",
    "leader_known",
    "entitled",
    "lending",
    "certificate",
    SITE_OPEN_CHECK,
    NEW_CHECKOUTS_CHECK,
];

impl Monitor {
    pub(super) fn update_readiness(&self, grantor: &GrantorStatus, has_leader: bool) {
        let (is_bootstrapped, is_entitled, drain_detail) = self.context.consensus.read(|replica| {
            let ledger = &replica.ledger;
            let drain_detail = describe_own_drain(ledger, self.context.node)
                .filter(|_| !grantor.local_decisions.is_on_its_own);
            (
                ledger.bootstrap_config().is_some(),
                ledger.installed_entitlement().is_some(),
                drain_detail,
            )
        });
        let now = Moment(self.clock.now());
        let is_isolated = grantor.is_isolated(now);
        let has_lease =
            grantor.grant_until.is_some_and(|until| now < until) && !grantor.is_diverged;
        let (denial_reason, is_out_of_service) = self.check_new_checkouts(grantor, now);
        let can_grant = has_lease || (is_isolated && !is_out_of_service);
        let set_check = |name, ok: bool, failure_detail: &str| {
            self.readiness.set(name, ok, if ok { "yes" } else { failure_detail });
        };
        // Set if this node has lost its data, but a cluster still contacts it as a member.
        let lost_data_advice =
            self.context.consensus.lost_membership().map(|lost| lost.to_string());
        let waiting_for = self.context.formation.as_ref().map(Formation::waiting_for);
        if let Some(waiting_for) = &waiting_for {
            // A tool that replaces one node after the other must not go on before this one votes.
            let detail = waiting_for.as_deref().filter(|_| is_bootstrapped);
            set_check("voter", waiting_for.is_none(), detail.unwrap_or("it is no member yet"));
        }
        let advice = lost_data_advice
            .or(waiting_for.flatten())
            .unwrap_or_else(|| membership_advice(self.context.consensus.membership_state()));
        set_check("founded", is_bootstrapped, &advice);
        let is_disk_stalled = self.context.consensus.is_disk_stalled();
        // An isolated site keeps granting its own units without a leader, so it must
        // stay ready for its engines.
        set_check(
            "leader_known",
            has_leader || is_isolated,
            if is_disk_stalled {
                "no leader is known, and the data disk is slow or hangs: check the disk"
            } else {
                "no leader is known: is a majority of nodes up?"
            },
        );
        set_check(
            "entitled",
            is_entitled,
            "no entitlement: run `leasehold entitlement install FILE`",
        );
        let closed_reason = self.cluster_closed_reason();
        let own_reason = not_granting_reason(grantor, now, is_disk_stalled);
        set_check("lending", can_grant, closed_reason.as_deref().unwrap_or(own_reason));
        // A balancer may have no other node, so keep each connection that can still renew a call.
        let has_drained = drain_detail.is_some() && grantor.running == 0;
        self.readiness.shedding.set(is_bootstrapped && (!can_grant || has_drained));
        let expiry_detail = self.certificates.expired_for_engines().map(|(file, at)| {
            let file = file.display();
            format!("engines can't connect, because {file} has expired on {at}: renew it")
        });
        set_check("certificate", expiry_detail.is_none(), &expiry_detail.unwrap_or_default());
        set_check(SITE_OPEN_CHECK, drain_detail.is_none(), &drain_detail.unwrap_or_default());
        set_check(NEW_CHECKOUTS_CHECK, denial_reason.is_none(), denial_reason.unwrap_or_default());
    }

    /// Why no node of the cluster grants units.
    fn cluster_closed_reason(&self) -> Option<String> {
        let consensus = &self.context.consensus;
        if consensus.is_sealed() {
            return Some(sealed().message());
        }
        let rebuilt = "the cluster was rebuilt, and waits until older checkouts have ended: see \
                       `leasehold status`";
        consensus.read(|replica| {
            let ledger = &replica.ledger;
            floor::advice(ledger).or_else(|| ledger.closure().map(|_| rebuilt.to_owned()))
        })
    }

    /// Why this node denies every new checkout, and whether engines should leave it for that reason. A shortage
    /// is no such reason: after a crash no unit is free, and the renewals must still arrive here.
    fn check_new_checkouts(
        &self,
        grantor: &GrantorStatus,
        now: Moment,
    ) -> (Option<&'static str>, bool) {
        self.context.consensus.read(|replica| {
            if replica.ledger.node(self.context.node).is_some_and(NodeRecord::is_witness) {
                return (Some("this node is a witness, which only votes"), false);
            }
            match IsolatedNode::new(&replica.ledger, self.context.node, grantor, now) {
                Some(isolated) => (isolated.closed_reason(), isolated.is_out_of_service()),
                None => (cluster_denial_reason(&replica.ledger), false),
            }
        })
    }
}

/// Describes the drain of `node`'s site. `None` if there is no drain, or if the drain is suspended
/// because no other site is up.
fn describe_own_drain(ledger: &Ledger, node: NodeId) -> Option<String> {
    let own_site = ledger.site_of(node)?;
    let (name, site) = ledger.sites().find(|(name, _)| *name == own_site)?;
    if !site.is_drained() {
        return None;
    }
    Some(describe_drain(ledger, name.as_str(), site.drain.as_ref()?))
}

/// Why the cluster denies every new checkout. `None` if it doesn't, or if it only lacks an
/// entitlement, which the check `entitled` reports.
fn cluster_denial_reason(ledger: &Ledger) -> Option<&'static str> {
    let has_running_contract =
        ledger.sets().iter().any(|(_, set)| set.contract == ContractPhase::Running);
    if ledger.has_contact_lapsed() {
        Some(
            "there was no reply from the vendor for too long (CONTACT_LAPSED): see `leasehold cloud status`",
        )
    } else if ledger.installed_entitlement().is_some() && !has_running_contract {
        Some("no license set has a running contract: see `leasehold set list`")
    } else {
        None
    }
}

/// Why this node can't grant units, as advice for the operator.
fn not_granting_reason(
    grantor: &GrantorStatus,
    now: Moment,
    is_disk_stalled: bool,
) -> &'static str {
    if grantor.is_diverged {
        "this node's ledger differs from the others': remove it and join under a new id"
    } else if grantor.restore_wait_until.is_some_and(|until| now < until) {
        "the data directory was restored: the node waits until no unit that was granted after \
         the backup can be in use"
    } else if grantor.is_fenced {
        "an operator has fenced this node: `leasehold node unfence` lets it grant units again"
    } else if grantor.is_blocked_by_other_process {
        "another process has this node's lease: this process waits until that lease ends. If \
         it never ends, two processes run under this node's id: stop one"
    } else if is_disk_stalled {
        "the node has no live lease, and its data disk is slow or hangs: check the disk"
    } else {
        "the node has no live lease: it can't reach the leader"
    }
}

/// Says who has drained a site, why, and until when.
fn describe_drain(ledger: &Ledger, site: &str, drain: &DrainOrder) -> String {
    let OperatorOverride { order, .. } = &drain.operator_override;
    let end = match drain.until_ms {
        Some(until_ms) => {
            // `until_ms` is on the ledger's clock, which has no date. So add the remaining time to
            // the ledger's wall time.
            let left_ms = until_ms.saturating_sub(ledger.clock_ms());
            let left_ms = i64::try_from(left_ms).unwrap_or(i64::MAX);
            format!("until {}", format_utc_minute(ledger.wall_ms().saturating_add(left_ms)))
        }
        None => format!("until `leasehold site resume {site}`"),
    };
    let separator = if order.reason.as_str().is_empty() { "" } else { ": " };
    format!("{} has drained site {site} {end}{separator}{}", order.by, order.reason)
}

/// A Unix time as a date with hours and minutes, such as `2026-12-24 03:15 UTC`.
fn format_utc_minute(unix_ms: i64) -> String {
    let day = Date::from_unix_ms(unix_ms).map(|day| day.to_string()).unwrap_or_default();
    let minutes = unix_ms.div_euclid(60_000).rem_euclid(24 * 60);
    format!("{day} {:02}:{:02} UTC", minutes / 60, minutes % 60)
}

/// Tells the operator what to do with a node that has no ledger yet. Once the node has asked to
/// join, the advice must never be `cluster init`, because that would bootstrap a second cluster.
fn membership_advice(state: MembershipState) -> String {
    match state {
        MembershipState::Fresh => {
            "no cluster yet: run `leasehold cluster init` at one node, `leasehold cluster join` at \
             the others"
                .to_owned()
        }
        MembershipState::Bootstrapping { .. } => {
            "the founding was interrupted: run `leasehold cluster init` again".to_owned()
        }
        MembershipState::Joining { cluster } => format!(
            "it has asked to join cluster {cluster}, and does not know yet whether it was admitted: \
             run `leasehold cluster join` again"
        ),
        MembershipState::Member { cluster, .. } => {
            format!("it is a member of cluster {cluster}, and has not got its ledger yet: wait")
        }
    }
}

/// The name of the engines' API in the health service.
pub const LICENSING_SERVICE: &str = "leasehold.v1.Licensing";
/// The name under which a node reports whether it grants new checkouts.
const CHECKOUT_SERVICE: &str = "leasehold.v1.Licensing/Checkout";

/// Mirrors the readiness checks into the gRPC health service, until `stop`.
///
/// # Errors
/// None.
pub async fn follow_readiness(
    health: HealthReporter,
    readiness: Readiness,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let mut checks = readiness.subscribe();
    loop {
        publish_health(&health, &readiness).await;
        if stop.run_until_cancelled(checks.changed()).await.is_none() {
            // Engines and load balancers must learn of a stop before the services end.
            publish_not_serving(&health).await;
            return Ok(());
        }
    }
}

/// Publishes the current readiness. A node of a drained site still reports that it serves, except
/// for new checkouts. Otherwise a load balancer would drop the node, and engines could not renew
/// their existing checkouts there.
async fn publish_health(health: &HealthReporter, readiness: &Readiness) {
    set_serving_status(health, readiness.can_serve(), readiness.can_grant_new()).await;
}

/// Reports that the node serves nothing: it is starting or being stopped.
pub async fn publish_not_serving(health: &HealthReporter) {
    set_serving_status(health, false, false).await;
}

async fn set_serving_status(health: &HealthReporter, can_serve: bool, grants_new: bool) {
    // The whole server has an empty name. Probes and load balancers ask for it by default.
    for (service, is_serving) in
        [("", can_serve), (LICENSING_SERVICE, can_serve), (CHECKOUT_SERVICE, grants_new)]
    {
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

    use super::{format_utc_minute, *};
    use crate::http::RESPONSIVE_CHECK;

    #[test]
    fn the_end_of_a_drain_is_shown_with_its_minute() {
        assert_eq!(format_utc_minute(1_798_082_105_000), "2026-12-24 03:15 UTC");
    }

    #[tokio::test]
    async fn a_node_that_grants_nothing_new_still_serves_running_calls_unless_it_hangs() {
        let health = HealthReporter::new();
        let readiness = Readiness::requiring(&["lending"]);
        let service = HealthService::from_health_reporter(health.clone());
        let steps = [
            ("starting", Some("lending"), [false; 3]),
            ("ready", None, [true; 3]),
            ("drained", Some(SITE_OPEN_CHECK), [true, true, false]),
            ("contact has lapsed", Some(NEW_CHECKOUTS_CHECK), [true, true, false]),
            ("a loop hangs", Some(RESPONSIVE_CHECK), [false; 3]),
        ];
        for (step, failing, expected) in steps {
            for check in ["lending", SITE_OPEN_CHECK, NEW_CHECKOUTS_CHECK, RESPONSIVE_CHECK] {
                readiness.set(check, failing != Some(check), "");
            }
            publish_health(&health, &readiness).await;
            for (name, expected) in
                ["", LICENSING_SERVICE, CHECKOUT_SERVICE].into_iter().zip(expected)
            {
                let request = Request::new(HealthCheckRequest { service: name.to_owned() });
                let status = service.check(request).await.unwrap().into_inner().status();
                assert_eq!(status == ServingStatus::Serving.into(), expected, "{step}: {name:?}");
            }
        }
    }
}
