//! The states of nodes, sites, license sets and the contact with the vendor, as text.
//!
//! Most states have two spellings. The *name* appears in the JSON and the tables of the command
//! line. Scripts match on it, so it must not change. The *label* is what the dashboard
//! shows to people, so it can use a clearer word.
//!
//! `Unspecified` is also how a value from a newer node is decoded. Most names report it as
//! `unknown`, while most labels fall back to one of the known states.

use leasehold_pages::Tone;
use leasehold_wire::v1::{self, ContactState, LeaseState, NodeRole, SetKind, SetState};

use crate::{format_enum_name, format_minutes};

/// The state of a node's lease on the command line. `fenced`: an operator has ended the lease.
/// `silent`: the lease still runs, but no heartbeats arrive. `alone`: the node is isolated.
#[must_use]
pub fn lease_state_name(lease: LeaseState) -> &'static str {
    match lease {
        LeaseState::Unspecified => "unknown",
        LeaseState::None => "none",
        LeaseState::Live => "live",
        LeaseState::Ended => "ended",
        LeaseState::Removed => "removed",
        LeaseState::Fenced => "fenced",
        LeaseState::Silent => "silent",
        LeaseState::Alone => "alone",
    }
}

/// A node is up or down, whatever its lease does. Without a leader, no lease is renewed, so only
/// whether a node answers counts. One that doesn't may be healthy, if the answering node is cut off.
#[must_use]
pub fn node_state(
    node: &v1::NodeStatus,
    leaderless: Option<&v1::Leaderless>,
) -> (Tone, &'static str) {
    let answers = leaderless.map(|leaderless| {
        let voter = leaderless.voters.iter().find(|voter| voter.node_id == node.node_id);
        voter.map(|voter| voter.answers)
    });
    match (node.lease(), answers) {
        (LeaseState::Removed, _) => (Tone::Plain, "removed"),
        (LeaseState::Fenced, _) if node.is_up || answers == Some(Some(true)) => {
            (Tone::Warn, "up, fenced")
        }
        (LeaseState::Fenced, _) => (Tone::Warn, "fenced"),
        (_, Some(None)) => (Tone::Plain, "not known"),
        // Without a leader, a node that is up may still grant nothing.
        (_, Some(Some(true))) => (Tone::Plain, "up"),
        (_, Some(Some(false))) => (Tone::Bad, "unreachable"),
        (LeaseState::Alone, None) => (Tone::Bad, "down or isolated"),
        (LeaseState::None | LeaseState::Ended, None) if node.is_up => (Tone::Warn, "starting"),
        (lease, None) if node.is_up || lease == LeaseState::Live => (Tone::Good, "up"),
        (_, None) => (Tone::Bad, "down"),
    }
}

/// A node's Raft role on the command line.
#[must_use]
pub fn node_role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Unspecified => "unknown",
        NodeRole::Leader => "leader",
        NodeRole::Voter => "voter",
        NodeRole::Learner => "learner",
    }
}

/// A node's Raft role on the dashboard. Returns `None` for a node that has no part in Raft, such as
/// a removed one. The dashboard then shows a dash, where the command line prints `unknown`.
#[must_use]
pub fn node_role_label(role: NodeRole) -> Option<String> {
    (role != NodeRole::Unspecified).then(|| format_enum_name(role.as_str_name(), "NODE_ROLE_"))
}

/// The state of a site. The API has no such value: it follows from the leases of the site's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SiteState {
    /// At least one node has a live lease.
    Up,
    /// No node is live, but some still have a lease although their heartbeats have stopped.
    Silent,
    /// No node is live or silent.
    Down,
    /// An operator has stopped new grants there. This takes precedence over the other states.
    Drained,
}

impl SiteState {
    #[must_use]
    pub fn from_status(site: &v1::SiteStatus) -> Self {
        if site.drained {
            Self::Drained
        } else if site.live_nodes > 0 {
            Self::Up
        } else if site.silent_nodes > 0 {
            Self::Silent
        } else {
            Self::Down
        }
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    #[must_use]
    pub fn label(self) -> &'static str {
        if self == Self::Silent { Self::Down.name() } else { self.name() }
    }
}

/// Whether a site grants nothing only because operators have fenced its nodes, which all run.
#[must_use]
pub fn is_site_fenced(status: &v1::StatusResponse, site: &str) -> bool {
    let members = status.nodes.iter().filter(|node| node.lease() != LeaseState::Removed);
    let mut own = members.filter(|node| node.site == site).peekable();
    own.peek().is_some() && own.all(|node| node.lease() == LeaseState::Fenced && node.is_up)
}

/// Who has drained a site, why and until when, such as `drained by anna (new disks), for 3h 20m more`.
#[must_use]
pub fn describe_drain(drain: &v1::SiteDrain) -> String {
    let by = drain.word.as_ref().map_or_default(|order| match order.reason.as_str() {
        "" => format!(" by {}", order.by),
        reason => format!(" by {} ({reason})", order.by),
    });
    match drain.ends_in_ms {
        Some(ms) => format!("drained{by}, for {} more", format_minutes(ms)),
        None => format!("drained{by}, until it is resumed"),
    }
}

#[must_use]
pub fn describe_burst_limit(limit: u64) -> String {
    if limit == 0 { "turned off".to_owned() } else { format!("limited to {limit}") }
}

/// The kind of a license set on the command line.
#[must_use]
pub fn set_kind_name(kind: SetKind) -> &'static str {
    match kind {
        SetKind::Unspecified => "unknown",
        SetKind::Production => "production",
        SetKind::Backup => "backup",
        SetKind::Burst => "burst",
    }
}

/// The state of a license set on the command line.
#[must_use]
pub fn set_state_name(state: SetState) -> &'static str {
    match state {
        SetState::Unspecified => "unknown",
        SetState::Active => "active",
        SetState::Standby => "standby",
        SetState::Draining => "draining",
    }
}

/// What to show instead of a set's state, if today is outside its term.
#[must_use]
pub fn outside_term_name(set: &v1::LicenseSet) -> Option<&'static str> {
    match set.contract_phase() {
        v1::ContractPhase::NotStarted => Some("future"),
        v1::ContractPhase::Ended => Some("ended"),
        v1::ContractPhase::Running | v1::ContractPhase::Unspecified => None,
    }
}

/// The state of a license set on the dashboard. It says `on standby`, as the documentation does.
#[must_use]
pub fn set_state_label(state: SetState) -> &'static str {
    match state {
        SetState::Standby | SetState::Unspecified => "on standby",
        SetState::Active | SetState::Draining => set_state_name(state),
    }
}

/// Whether the vendor has answered recently enough, on the command line. `not counted`: no licenses
/// are installed yet, so there is no deadline. `overdue`: there was no answer for 7 days or more.
/// `lapsed`: the deadline has passed, and the cluster grants nothing new.
#[must_use]
pub fn contact_state_name(contact: ContactState) -> &'static str {
    match contact {
        ContactState::Unspecified | ContactState::NotCounted => "not counted",
        ContactState::Current => "current",
        ContactState::Overdue => "overdue",
        ContactState::Lapsed => "lapsed",
    }
}

/// Whether the vendor has answered recently enough, on the dashboard.
#[must_use]
pub fn contact_state_label(contact: ContactState) -> &'static str {
    match contact {
        ContactState::Unspecified | ContactState::NotCounted => "not counted",
        ContactState::Current => "in time",
        ContactState::Overdue | ContactState::Lapsed => contact_state_name(contact),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fenced_node_that_runs_is_up() {
        for (is_up, label) in [(true, "up, fenced"), (false, "fenced")] {
            let lease = LeaseState::Fenced.into();
            let node =
                v1::NodeStatus { lease, is_up, site: "east".to_owned(), ..Default::default() };
            assert_eq!(node_state(&node, None).1, label);
            let status = v1::StatusResponse { nodes: vec![node], ..Default::default() };
            assert_eq!(["east", "west"].map(|site| is_site_fenced(&status, site)), [is_up, false]);
        }
    }

    #[test]
    fn a_drain_says_who_why_and_until_when() {
        let [by, reason] = ["anna", "new disks"].map(str::to_owned);
        let word = Some(v1::Override { by, reason, ..Default::default() });
        let drain = v1::SiteDrain { word, ends_in_ms: Some(14_399_000), suspended: false };
        assert_eq!(describe_drain(&drain), "drained by anna (new disks), for 4h more");
    }
}
