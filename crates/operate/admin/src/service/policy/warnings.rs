//! A linter for policies: rules that are valid, but probably not what the operator meant.
//!
//! Tenants with the same mistake share one warning, because large policies come from templates.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::format_list;
use leasehold_ledger::id::{ClientId, FeatureId, ShortText, SiteName, TenantId, TenantName};
use leasehold_ledger::policy::{ANY_CLIENT, ActivePolicy, Tenant, TenantRules};
use leasehold_ledger::{Ledger, SetRecord};
use leasehold_types::entitlement::SetKind;

use super::suggestion::did_you_mean;

/// More would not be read.
const MAX_WARNINGS: usize = 50;

/// Checks the policy of `ledger`. `engines_use_tls` is about this node's port for engines.
pub(super) fn policy_warnings(ledger: &Ledger, engines_use_tls: bool) -> Vec<String> {
    let policy = ledger.policy();
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let sites: BTreeSet<&str> = members.map(|(_, node)| node.site.as_str()).collect();
    let mut findings = unknown_features(ledger);
    findings.extend(short_reservations(ledger));
    for (id, tenant) in policy.tenants() {
        let texts = [
            site_warning(&tenant.rules, &sites),
            client_warning(*id, &tenant.rules, engines_use_tls),
            escape_warning(policy, tenant),
        ];
        findings.extend(texts.into_iter().flatten().map(|text| (text, &tenant.name)));
    }
    let mut tenants_by_text: BTreeMap<String, BTreeSet<&TenantName>> = BTreeMap::new();
    for (text, tenant) in findings {
        tenants_by_text.entry(text).or_default().insert(tenant);
    }
    let omitted = tenants_by_text.len().saturating_sub(MAX_WARNINGS);
    let warnings = tenants_by_text
        .into_iter()
        .take(MAX_WARNINGS)
        .map(|(text, tenants)| format!("{}: {text}", name_tenants(&tenants)));
    let warnings = strict_caps_warning(ledger).into_iter().chain(warnings);
    warnings.chain((omitted > 0).then(|| format!("{omitted} more warnings are left out"))).collect()
}

/// Warns if strict caps would deny callers that an autonomy is meant to serve.
pub(crate) fn strict_caps_warning(ledger: &Ledger) -> Option<String> {
    let tenants = strictly_capped_tenants(ledger, |set| set.autonomy_ms > 0)?;
    Some(format!(
        "{tenants}: strict caps can deny callers below the cap while a node with an autonomy is isolated or \
         dead. To serve them, write `soft_caps = true` at the top of the policy"
    ))
}

/// Names the tenants that have a strict cap on a feature of these sets, such as `tenants a, b`.
pub(crate) fn strictly_capped_tenants(
    ledger: &Ledger,
    is_relevant: impl Fn(&SetRecord) -> bool,
) -> Option<String> {
    let pools = ledger.pools().values().map(|pool| &pool.spec);
    let pools = pools.filter(|pool| ledger.sets().get(&pool.set).is_some_and(&is_relevant));
    let features: BTreeSet<&str> = pools.map(|pool| pool.feature.as_str()).collect();
    let strict = ledger.policy().tenants().values().filter(|Tenant { rules, .. }| {
        !rules.has_soft_caps
            && rules.cap.keys().any(|pattern| matches_any(&pattern.to_string(), &features))
    });
    let names: BTreeSet<&TenantName> = strict.map(|tenant| &tenant.name).collect();
    (!names.is_empty()).then(|| name_tenants(&names))
}

fn name_tenants(tenants: &BTreeSet<&TenantName>) -> String {
    let noun = if tenants.len() == 1 { "tenant" } else { "tenants" };
    format!("{noun} {}", format_list(tenants))
}

pub(super) fn licensed_features(ledger: &Ledger) -> BTreeSet<&str> {
    ledger.pools().values().map(|pool| pool.spec.feature.as_str()).collect()
}

/// Whether a feature, or a pattern such as `tts.*`, matches any of `features`.
pub(super) fn matches_any(pattern: &str, features: &BTreeSet<&str>) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => {
            features.range(prefix..).next().is_some_and(|next| next.starts_with(prefix))
        }
        None => features.contains(pattern),
    }
}

pub(super) fn describe_unknown_feature(pattern: &str, features: &BTreeSet<&str>) -> String {
    let as_prefix = format!("{pattern}.*");
    let suggestion = if matches_any(&as_prefix, features) {
        did_you_mean(pattern, [as_prefix.as_str()])
    } else {
        did_you_mean(pattern, features.iter().copied())
    };
    format!("no license set has `{pattern}`{suggestion}: see `leasehold set list`")
}

/// A warning's text, and a tenant that it is about.
type Finding<'a> = (String, &'a TenantName);

fn unknown_features(ledger: &Ledger) -> Vec<Finding<'_>> {
    let features = licensed_features(ledger);
    let mut tenants_by_pattern: BTreeMap<String, Vec<&TenantName>> = BTreeMap::new();
    for Tenant { name, rules, .. } in ledger.policy().tenants().values() {
        let patterns = rules.features.iter().flatten().chain(rules.cap.keys());
        let reserved = rules.reserve.keys().map(ToString::to_string);
        for pattern in patterns.map(ToString::to_string).chain(reserved) {
            if !matches_any(&pattern, &features) {
                tenants_by_pattern.entry(pattern).or_default().push(name);
            }
        }
    }
    let mut findings = Vec::new();
    let no_features = BTreeSet::new();
    for (index, (pattern, tenants)) in tenants_by_pattern.into_iter().enumerate() {
        // A suggestion compares all features, which is too slow for thousands of patterns.
        let candidates = if index < MAX_WARNINGS { &features } else { &no_features };
        let text = describe_unknown_feature(&pattern, candidates);
        findings.extend(tenants.into_iter().map(|tenant| (text.clone(), tenant)));
    }
    findings
}

fn short_reservations(ledger: &Ledger) -> Vec<Finding<'_>> {
    let features = licensed_features(ledger);
    let short = ledger.reservations().into_iter().filter(|status| {
        status.reserved < status.wanted && features.contains(status.feature.as_str())
    });
    let findings = short.filter_map(|status| {
        let tenant = ledger.policy().tenants().get(&status.tenant)?;
        let mut other_homes = production_homes(ledger, &status.feature);
        other_homes.retain(|home| {
            Some(*home) != tenant.rules.reserve_site.as_ref().or(ledger.production_site())
        });
        let advice = if other_homes.is_empty() {
            "Running production sets have too few units for all reservations".to_owned()
        } else {
            let homes = format_list(other_homes);
            format!("Sets with a home count only if `reserve_site` names it: {homes}")
        };
        let text = format!(
            "only {} of {} units of {} can be reserved. {advice}",
            status.reserved, status.wanted, status.feature
        );
        Some((text, &tenant.name))
    });
    findings.collect()
}

fn production_homes<'a>(ledger: &'a Ledger, feature: &FeatureId) -> BTreeSet<&'a SiteName> {
    let pools = ledger.pools().values().filter(|pool| pool.spec.feature == *feature);
    let sets = pools.filter_map(|pool| ledger.sets().get(&pool.spec.set));
    sets.filter(|set| set.kind == SetKind::Production).filter_map(|set| set.home.as_ref()).collect()
}

fn site_warning(rules: &TenantRules, sites: &BTreeSet<&str>) -> Option<String> {
    let site = rules.reserve_site.as_ref()?.as_str();
    if !sites.contains(site) {
        let suggestion = did_you_mean(site, sites.iter().copied());
        return Some(format!("no node is at the `reserve_site` `{site}`{suggestion}"));
    }
    rules.reserve.is_empty().then(|| "`reserve_site` has no effect without `reserve`".to_owned())
}

fn client_warning(id: TenantId, rules: &TenantRules, engines_use_tls: bool) -> Option<String> {
    if id != TenantId::DEFAULT && rules.clients.is_empty() && rules.default_for.is_empty() {
        return Some("no client may use the tenant: set `clients` or `default_for`".to_owned());
    }
    let clients = rules.clients.iter().chain(&rules.default_for).map(ShortText::as_str);
    let mut names = clients.filter(|name| *name != ANY_CLIENT);
    if !engines_use_tls {
        let text = "client names match only certificates, but this node serves engines without \
                    TLS: write clients = [\"*\"], and let engines name their tenant";
        return names.next().map(|_| text.to_owned());
    }
    let odd = names.find(|name| !name.is_ascii() || name.contains([',', ' ', '=']))?;
    Some(format!(
        "the client `{}` does not look like one NAME of a certificate's \
         leasehold://role/engine/NAME",
        odd.escape_default()
    ))
}

/// Warns if a client gets around a tenant's cap by naming no tenant, or a misspelled one.
fn escape_warning(policy: &ActivePolicy, tenant: &Tenant) -> Option<String> {
    let default = policy.rules(TenantId::DEFAULT)?;
    let is_unrestricted = default.features.is_none() && default.cap.is_empty();
    let falls_to_default = |client: &ShortText| {
        policy.may_act_for(ClientId::from_name(client.as_str()), TenantId::DEFAULT)
    };
    let can_escape = is_unrestricted
        && !tenant.rules.cap.is_empty()
        && tenant.rules.clients.iter().any(falls_to_default);
    can_escape.then(|| {
        "calls that name no tenant, or a misspelled one, escape the caps, because the default \
         tenant has no limits: set `features` or `cap` in [tenants.default], or use `default_for`"
            .to_owned()
    })
}
