//! Compares the clients of a new policy with those that the cluster knows. A mistyped name matches no
//! certificate, so the real client silently gets another tenant's rules.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::format_list;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::{ClientId, FeatureId, NodeId, TenantName};
use leasehold_ledger::policy::{ANY_CLIENT, ActivePolicy};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::fanout::running_calls::ClusterCalls;
use leasehold_transport::Role;
use leasehold_wire::v1;

use super::newly_denied::MAX_ROWS;
use super::suggestion::did_you_mean;

/// A suggestion compares all known names, which is too slow for thousands of unknown ones.
const MAX_SUGGESTIONS: usize = 50;

/// The names in the engines' certificates that the answering nodes have seen.
pub(super) async fn certificate_names(context: &NodeContext) -> BTreeSet<String> {
    let responses = context.survey(|node| context.fetch_certificates(node)).await;
    let seen = responses.into_values().flatten().flat_map(|known| known.seen);
    seen.filter(|seen| seen.roles.as_str().split(',').any(|role| role == Role::Engine.as_str()))
        .map(|seen| seen.name.to_string())
        .collect()
}

/// Only a warning, because nodes forget engines' names, and a client may be new.
pub(super) fn unknown_clients_warning(
    ledger: &Ledger,
    certificates: &BTreeSet<String>,
    calls: &ClusterCalls,
) -> Option<String> {
    let running = calls.groups.iter();
    let running =
        running.filter_map(|((_, client), group)| Some(((*client)?, &*group.client_name)));
    let recent = calls.recent.iter().map(|it| (it.kind.client, it.kind.client_name.as_str()));
    let certified = certificates.iter().map(|name| (ClientId::from_name(name), name.as_str()));
    // By id, because the names are pseudonyms at a node that suppresses sensitive data.
    let known: BTreeMap<ClientId, &str> = running.chain(recent).chain(certified).collect();
    let tenants = ledger.policy().tenants().values();
    let listed = tenants.flat_map(|it| it.rules.clients.iter().chain(&it.rules.default_for));
    let unknown: BTreeSet<&str> = listed
        .map(|name| name.as_str())
        .filter(|name| *name != ANY_CLIENT && !known.contains_key(&ClientId::from_name(name)))
        .collect();
    let named = known.values().copied().filter(|name| !name.is_empty());
    let mut entries = Vec::from_iter(unknown.into_iter().enumerate().map(|(index, name)| {
        let near = (index < MAX_SUGGESTIONS).then(|| did_you_mean(name, named.clone()));
        (name, near.unwrap_or_default())
    }));
    // The list is cut, so the likely typos come first.
    entries.sort_by_key(|(_, near)| near.is_empty());
    let names = format_list(entries.iter().map(|(name, near)| format!("`{name}`{near}")));
    let silent = format_list(calls.silent_nodes.iter().map(|id| ledger.node_name(NodeId(*id))));
    let unchecked = if silent.is_empty() { silent } else { format!(". Not checked at: {silent}") };
    (!entries.is_empty()).then(|| {
        format!(
            "no node remembers a client called {names}. Rules apply only to the exact name in a \
             certificate: see `leasehold certs list`{unchecked}"
        )
    })
}

/// The active clients whose calls go to a tenant with a higher cap, or none. An operator who changes a
/// tenant's own cap, or removes the policy, has said so, and is not asked.
pub(super) fn uncapped_clients(
    before: &ActivePolicy,
    after: &ActivePolicy,
    calls: &ClusterCalls,
) -> Vec<v1::UncappedClient> {
    let mut rows = BTreeMap::new();
    let mut compare =
        |client, client_name: &str, name: Option<&TenantName>, feature: &FeatureId| {
            let [old, new] = [before, after].map(|policy| policy.resolve(client, name));
            let cap_of = |policy: &ActivePolicy, tenant| {
                policy.caps().get(&policy.permit_pool(tenant, feature)?).cloned()
            };
            let cap =
                cap_of(before, old).filter(|_| old != new && before.may_act_for(client, old))?;
            let is_served = after.may_act_for(client, new) && after.rules(new)?.allows(feature);
            if !is_served || cap_of(after, new).is_some_and(|new_cap| new_cap.units <= cap.units) {
                return None;
            }
            let row = v1::UncappedClient {
                client: client_name.to_owned(),
                tenant: before.tenants().get(&old)?.name.to_string(),
                features: cap.features.to_string(),
                cap: cap.units.get(),
                new_tenant: after.tenants().get(&new)?.name.to_string(),
            };
            rows.insert((client, old, cap.features), row)
        };
    let mut replayed = BTreeSet::new();
    for kind in calls.recent.iter().map(|request| &request.kind) {
        replayed.insert((before.resolve(kind.client, kind.tenant.as_ref()), kind.client));
        for line in &kind.lines {
            compare(kind.client, kind.client_name.as_str(), kind.tenant.as_ref(), &line.feature);
        }
    }
    for (&(tenant, client), group) in &calls.groups {
        let Some(client) = client.filter(|client| !replayed.contains(&(tenant, *client))) else {
            continue;
        };
        // A call of the client's default tenant may have named none.
        let named =
            before.tenants().get(&tenant).filter(|_| tenant != before.default_tenant(client));
        for feature in group.calls_by_features.keys().flatten() {
            compare(client, &group.client_name, named.map(|tenant| &tenant.name), feature);
        }
    }
    rows.into_values().take(MAX_ROWS).collect()
}
