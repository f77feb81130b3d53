//! What the nodes report about who may connect, as `status`, `denials` and `explain` show it: client
//! certificates that end, open engine ports, and rotations of the authorities.
//!
//! An engine that can't connect causes no denial, and its calls only seem to be renewed late. So the
//! cause is added here.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::NodeId;
use leasehold_transport::unix_now_s;
use leasehold_types::certificate::RotationState;
use leasehold_types::client_certificate::{AccessReport, SeenCertificate};
use leasehold_wire::v1;

/// The reports of the live nodes, and that of the answering one.
pub(crate) struct AccessReports<'a>(pub(crate) BTreeMap<NodeId, &'a AccessReport>);

impl AccessReports<'_> {
    pub(crate) fn add_to_status(&self, status: &mut v1::StatusResponse) {
        for node in &mut status.nodes {
            let Some(report) = self.0.get(&NodeId(node.node_id)) else { continue };
            node.accepts_anonymous_engines = report.accepts_anonymous_engines;
            node.node_authority = report.node_authority.as_ref().map(wire_rotation);
            node.client_authority = report.client_authority.as_ref().map(wire_rotation);
        }
        let Some(callers) = &mut status.callers else { return };
        for group in callers.harmed.iter_mut().filter(|group| group.reason == 0) {
            group.rejection = self.rejection_of(&group.client, group.last_unix_s);
        }
        let locked_out = self.distinct(locks_out_engines);
        let names: BTreeSet<String> = locked_out.map(|seen| seen.name.to_string()).collect();
        if !names.is_empty() {
            callers.set_condition(v1::CallerCondition::Failing);
            callers.locked_out_clients = names.into_iter().collect();
        }
    }

    pub(crate) fn add_to_denials(&self, response: &mut v1::ListDenialsResponse) {
        let calls = response.denials.iter_mut().chain(&mut response.lost_calls);
        for call in calls.filter(|call| call.reason() == v1::Reason::Unspecified) {
            call.rejection = self.rejection_of(&call.client, call.unix_ms / 1_000);
        }
    }

    /// Without a `client`, the answer stays that for an engine that can connect.
    pub(crate) fn add_to_dry_run(&self, client: &str, response: &mut v1::ExplainResponse) {
        let rejected = self.certificates().find(|seen| {
            if client.is_empty() {
                return locks_out_engines(seen);
            }
            seen.name.as_str() == client
                && seen.is_in_use
                && (seen.is_revoked || seen.has_expired(unix_now_s()))
        });
        let Some(SeenCertificate { id, name, is_revoked, .. }) = rejected else { return };
        let cause = if *is_revoked { "was revoked" } else { "has expired" };
        for site in &mut response.sites {
            site.rejection =
                format!("engines of {name} can't connect, because their certificate {id} {cause}");
            if !client.is_empty() {
                site.granted = false;
                site.set_reason(v1::Reason::Unspecified);
            }
        }
    }

    fn certificates(&self) -> impl Iterator<Item = &SeenCertificate> {
        self.0.values().flat_map(|report| &report.certificates)
    }

    /// Each certificate once, as the node that has seen it last knows it. The first to end comes first.
    pub(crate) fn distinct(
        &self,
        is_wanted: fn(&SeenCertificate) -> bool,
    ) -> impl Iterator<Item = &SeenCertificate> {
        let mut wanted: Vec<_> = self.certificates().filter(|seen| is_wanted(seen)).collect();
        wanted
            .sort_by_key(|seen| (seen.expiry.ends_s, seen.id, std::cmp::Reverse(seen.last_use_s)));
        wanted.dedup_by_key(|seen| seen.id);
        wanted.into_iter()
    }

    fn rejection_of(&self, client: &str, unix_s: i64) -> String {
        let cause =
            self.certificates().find_map(|seen| seen.rejection_of(client, unix_s.cast_unsigned()));
        cause.unwrap_or_default().to_owned()
    }
}

pub(crate) fn locks_out_engines(seen: &SeenCertificate) -> bool {
    seen.is_for_engines() && seen.locks_out(unix_now_s())
}

fn wire_rotation(state: &RotationState) -> v1::AuthorityRotation {
    v1::AuthorityRotation {
        authority: state.authority.to_string(),
        step: state.step.as_str().to_owned(),
    }
}
