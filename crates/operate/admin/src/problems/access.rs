//! Problems with who may connect: certificates and invitations that end, administrators who return, wrong secrets, and
//! rotations that have not finished.

use leasehold_display::format_time;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::Ledger;
use leasehold_ledger::cloud::DAY_MS;
use leasehold_ledger::event::EventKind;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::sign_ins::SignIn;
use leasehold_node::certificates::Certificates;
use leasehold_node::peers::NodeReports;
use leasehold_transport::{CLIENT_AUTHORITY_NAME, unix_now_s};
use leasehold_types::certificate::{BACKDATING_S, CertificateExpiry, RotationState, RotationStep};
use leasehold_types::client_certificate::{AccessReport, SeenCertificate};
use leasehold_types::entitlement::Date;

use crate::service::access_status::{AccessReports, locks_out_engines};

/// A node with an expired certificate can't show that itself, because no operator can connect. So the others do.
pub(super) fn node_certificates(
    ledger: &Ledger,
    own_node: NodeId,
    certificates: &Certificates,
    reports: &NodeReports,
) -> Vec<Problem> {
    let problem = |node: NodeId, certificate: String, (expires, has_expired), advice| {
        let cause = format!("{certificate}, or what issued it, {expires}");
        Problem::new(Kind::Certificate, cause, advice).critical_if(has_expired).at_node(node.0)
    };
    let mut problems = Vec::new();
    for (file, chain) in certificates.expiries() {
        let expiry = describe_upcoming_expiry(chain, unix_now_s());
        problems
            .extend(expiry.map(|it| problem(own_node, file.display().to_string(), it, "Renew it")));
    }
    for (node, aged) in reports.iter() {
        let is_other = *node != own_node && ledger.node(*node).is_some_and(|it| !it.removed);
        let expiry = describe_upcoming_expiry(aged.report.urgent_certificate, unix_now_s());
        problems.extend(expiry.filter(|_| is_other).map(|expiry| {
            let certificate = format!("a certificate of node {}", ledger.node_name(*node));
            problem(*node, certificate, expiry, "Renew it there")
        }));
    }
    problems
}

pub(super) fn collect(ledger: &Ledger, reports: &AccessReports<'_>) -> Vec<Problem> {
    let ending = reports.distinct(SeenCertificate::needs_renewal);
    let mut problems = Vec::from_iter(ending.filter_map(ending_certificate));
    let revoked = reports.distinct(|seen| seen.is_revoked && locks_out_engines(seen));
    problems.extend(revoked.map(|SeenCertificate { id, name, .. }| {
        let cause =
            format!("engines of {name} keep trying to connect with the revoked certificate {id}");
        Problem::new(Kind::ClientCertificate, cause, "Give them a new one, or stop them")
            .critical_if(true)
    }));
    let new = reports.distinct(|seen| seen.is_new_admin(unix_now_s()));
    problems.extend(new.filter_map(|seen| returned_admin(ledger, reports, seen)));
    let ignoring = reports.0.iter().filter(|(_, report)| report.ignores_secret_file);
    problems.extend(ignoring.map(|(node, _)| foreign_secret(ledger, *node)));
    problems.extend(rotation(ledger, reports, "nodes'", |it| it.node_authority.as_ref()));
    problems.extend(rotation(ledger, reports, "clients'", |it| it.client_authority.as_ref()));
    problems.extend(ledger.sign_ins().filter_map(|(_, entry)| ending_invitation(ledger, entry)));
    problems
}

fn ending_certificate(seen: &SeenCertificate) -> Option<Problem> {
    let SeenCertificate { id, name, roles, .. } = seen;
    let (expires, _) = describe_upcoming_expiry([seen.expiry], unix_now_s())?;
    let cause = format!("the certificate of {name} ({roles}), or what issued it, {expires}");
    let advice = format!(
        "Renew it. If nothing needs it, revoke it: see `leasehold certs revoke {id} --dry-run`"
    );
    Some(Problem::new(Kind::ClientCertificate, cause, advice).critical_if(locks_out_engines(seen)))
}

/// Someone has `authority.secret`, and has issued a certificate under a name that was revoked before.
fn returned_admin(
    ledger: &Ledger,
    reports: &AccessReports<'_>,
    SeenCertificate { id, name, issuer, begins_s, .. }: &SeenCertificate,
) -> Option<Problem> {
    let is_client_authority = issuer.as_str().contains(CLIENT_AUTHORITY_NAME);
    // After a rotation, copies of the former secret issue nothing that works.
    let is_trusted = |report: &&AccessReport| {
        let state = report.client_authority.as_ref();
        state.is_some_and(|it| it.step != RotationStep::Retire || it.authority == *issuer)
    };
    let issued_ms = begins_s.saturating_add(BACKDATING_S).saturating_mul(1_000).cast_signed();
    let earlier = || ledger.events().filter(|event| event.wall_ms < issued_ms);
    let revoked = reports.distinct(SeenCertificate::is_revoked_admin).find(|old| {
        let revokes = |kind: &EventKind| matches!(kind, EventKind::CertificateRevoked { id, .. } if *id == old.id);
        old.name == *name && old.issuer == *issuer && earlier().any(|event| revokes(&event.kind))
    })?;
    (is_client_authority && reports.0.values().any(is_trusted)).then(|| {
        let cause = format!(
            "the revoked administrator {name} is back: certificate {id} was issued after {} was revoked",
            revoked.id
        );
        let advice = "If you have issued it, this warning ends after a week. Otherwise someone has a copy of \
                      authority.secret: run `leasehold certs rotate --begin`";
        Problem::new(Kind::ClientCertificate, cause, advice)
    })
}

fn foreign_secret(ledger: &Ledger, node: NodeId) -> Problem {
    let cause = format!(
        "the cluster.secret of node {} is that of another cluster, or of another rotation. The node ignores it, but after its next start it \
         would be cut off, and would reject all engines",
        ledger.node_name(node)
    );
    let advice = "Copy this cluster's secret there before the node restarts";
    Problem::new(Kind::Configuration, cause, advice).at_node(node.0)
}

fn rotation(
    ledger: &Ledger,
    AccessReports(reports): &AccessReports<'_>,
    whose: &str,
    state_of: fn(&AccessReport) -> Option<&RotationState>,
) -> Option<Problem> {
    let states = || reports.values().filter_map(|report| state_of(report));
    let newest_s = states().map(|state| state.begins_s).max()?;
    if states().all(|state| state.begins_s == newest_s && state.step == RotationStep::Retire) {
        return None;
    }
    let steps = ledger.nodes().filter(|(_, record)| !record.removed).map(|(id, _)| {
        let node = ledger.node_name(id);
        match reports.get(&id).and_then(|report| state_of(report)) {
            None => format!("node {node} has not reported"),
            Some(state) if state.begins_s < newest_s => format!("node {node} lacks `add`"),
            Some(state) => format!("node {node} has `{}`", state.step.as_str()),
        }
    });
    let steps = Vec::from_iter(steps).join(", ");
    let cause = format!("the rotation of the {whose} authority has not finished: {steps}");
    Some(Problem::new(
        Kind::Rotation,
        cause,
        "`leasehold certs rotate --dry-run` shows the next step",
    ))
}

/// The last week of a long invitation, such as that of a wall screen, until it has a successor.
fn ending_invitation(ledger: &Ledger, entry: &SignIn) -> Option<Problem> {
    const LONG_MS: u64 = 28 * DAY_MS;
    const WARNING_MS: u64 = 7 * DAY_MS;
    let name = &entry.link.name;
    let ends_ms = entry.ends_ms();
    let is_due = entry.session.is_some()
        && ends_ms.abs_diff(entry.link.created_ms) >= LONG_MS
        && ends_ms.abs_diff(ledger.wall_ms()) <= WARNING_MS
        && entry.idle_ms(ledger.clock_ms()) < DAY_MS;
    let is_successor = |other: &SignIn| {
        other.link.name == *name && other.session.is_some() && other.ends_ms() > ends_ms
    };
    (is_due && !ledger.sign_ins().any(|(_, other)| is_successor(other))).then(|| {
        let cause = format!("the dashboard invitation of {name} ends on {}", format_time(ends_ms));
        Problem::new(Kind::Invitation, cause, "Make a new one with `leasehold dashboard invite`")
    })
}

/// Says when the most urgent of these certificates expires, such as `expires on 2026-12-31`, if
/// that is soon. Within a day of the expiry, it also says the time. The second value is whether the
/// certificate has expired.
fn describe_upcoming_expiry(
    expiries: impl IntoIterator<Item = CertificateExpiry>,
    now_s: u64,
) -> Option<(String, bool)> {
    const DAY_S: u64 = 86_400;
    let ends_s = CertificateExpiry::most_urgent(expiries, now_s)
        .filter(|expiry| expiry.is_warning_due(now_s))?
        .ends_s;
    let ends_ms = i64::try_from(ends_s.saturating_mul(1_000)).ok();
    let on_date =
        ends_ms.and_then(Date::from_unix_ms).map(|day| format!(" on {day}")).unwrap_or_default();
    let hour = ends_s % DAY_S / 3_600;
    let minute = ends_s % 3_600 / 60;
    let at_time =
        (ends_s.abs_diff(now_s) < DAY_S).then(|| format!(" at {hour:02}:{minute:02} UTC"));
    let has_expired = ends_s < now_s;
    let verb = if has_expired { "has expired" } else { "expires" };
    Some((format!("{verb}{on_date}{}", at_time.unwrap_or_default()), has_expired))
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::ShortText;
    use leasehold_ledger::sign_ins::{BrowserSession, SignInLink, SignInRole};

    use super::*;

    #[test]
    fn only_a_long_invitation_that_is_in_use_warns_in_its_last_week() {
        for (age_days, left_days, is_used, is_warned) in [
            (300, 7, true, true),
            (300, 8, true, false),
            (1, 1, true, false),
            (300, 7, false, false),
        ] {
            let ends_ms = left_days * DAY_MS.cast_signed();
            let link = SignInLink {
                hash: [0; 32],
                name: ShortText::default(),
                role: SignInRole::Viewer,
                inviter: None,
                chain: Vec::new(),
                created_ms: -age_days * DAY_MS.cast_signed(),
                link_ends_ms: ends_ms,
                session_ends_ms: ends_ms,
            };
            let session = BrowserSession {
                hash: [0; 32],
                address: ShortText::default(),
                began_ms: 0,
                used_clock_ms: 0,
            };
            let entry = SignIn { link, session: is_used.then_some(session) };
            assert_eq!(
                ending_invitation(&Ledger::default(), &entry).is_some(),
                is_warned,
                "{entry:?}"
            );
        }
    }

    #[test]
    fn a_one_day_certificate_warns_only_near_its_end() {
        const HOUR_S: u64 = 3_600;
        let begins_s = 2_400 * HOUR_S + 300;
        let ends_s = 2_424 * HOUR_S + 300;
        let expiry = CertificateExpiry::from_validity(begins_s, ends_s);
        for (hours, expected) in [
            (17, None),
            (18, Some(("expires on 1970-04-12 at 00:05 UTC", false))),
            (50, Some(("has expired on 1970-04-12", true))),
        ] {
            let warning = describe_upcoming_expiry([expiry], begins_s + hours * HOUR_S);
            let warning = warning.as_ref().map(|(text, has_expired)| (text.as_str(), *has_expired));
            assert_eq!(warning, expected, "after {hours} h");
        }
    }
}
