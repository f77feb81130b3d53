//! The scenarios' commands for tenants: it parses policies, and prints what the ledger has of them.

use leasehold_ledger::command::Command;
use leasehold_ledger::id::{ClientId, ShortText};
use leasehold_ledger::policy::{CallTag, EvictionFilter, Policy, TenantRules};
use leasehold_ledger::units::Units;
use leasehold_ledger::{Ledger, TenantCommand};

use super::script::{find_option, parse, parse_duration_ms};

/// Every client may name a tenant without `client=`.
pub(super) fn set_policy(ledger: &Ledger, tokens: &[&str]) -> Result<Command, String> {
    let mut policy = Policy::default();
    for tenant in tokens.split(|token| *token == "|") {
        let [name, options @ ..] = tenant else { continue };
        let mut rules = TenantRules::default();
        for (key, value) in options.iter().filter_map(|option| option.split_once('=')) {
            let units = || parse::<u32>(value).map(Units::from);
            match key.split_once(':').unwrap_or((key, "")) {
                ("cap", pattern) => rules.cap.extend([(parse(pattern)?, units()?)]),
                ("reserve", feature) => rules.reserve.extend([(parse(feature)?, units()?)]),
                ("caps", _) => rules.has_soft_caps = value == "soft",
                ("site", _) => rules.reserve_site = Some(parse(value)?),
                ("client", _) => rules.clients.extend([parse::<ShortText>(value)?]),
                ("default-for", _) => rules.default_for.extend([parse::<ShortText>(value)?]),
                ("only", _) => rules.features = Some([parse(value)?].into()),
                ("max", _) => {
                    rules.max_duration_s = u32::try_from(parse_duration_ms(value)? / 1_000).ok();
                }
                _ => return Err(format!("`{key}` is not an option of a tenant")),
            }
        }
        if rules.clients.is_empty() && *name != "default" {
            rules.clients.insert(parse("*")?);
        }
        policy.tenants.insert(parse(name)?, rules);
    }
    Ok(Command::Tenants(TenantCommand::SetPolicy { after: ledger.policy().revision(), policy }))
}

pub(super) fn evict(ledger: &Ledger, tokens: &[&str]) -> Result<Command, String> {
    let older_ms = find_option(tokens, "older").map(parse_duration_ms).transpose()?.unwrap_or(0);
    let filter = EvictionFilter {
        engine: Default::default(),
        client: find_option(tokens, "client").map(ClientId::from_name),
        tenant: find_option(tokens, "tenant").and_then(|name| ledger.tenant_id(name)),
        features: find_option(tokens, "feature").map(parse).transpose()?,
        started_by_s: CallTag::second_after(ledger.clock_ms() - older_ms),
    };
    Ok(Command::Tenants(TenantCommand::Evict { filter, calls: parse(&tokens.join(" "))? }))
}

/// One line for each cap and each reserved part, and one for each node that has not confirmed.
pub(super) fn render(ledger: &Ledger) -> Vec<String> {
    let caps = ledger.policy().caps().iter().map(|(pool, cap)| {
        (*pool, format!("cap of {} for {}", ledger.tenant_name(cap.tenant).unwrap(), cap.features))
    });
    let parts = ledger.reserved_parts().keys().map(|id| (*id, super::render::pool(ledger, *id)));
    let pools = caps.chain(parts).map(|(pool, name)| {
        let total = ledger.pool_totals(pool).unwrap();
        let held = format!("live {}, frozen {}", total.live, total.frozen);
        format!("{name} is {}: reserve {}, {held}", total.entitled, total.reserve)
    });
    let unconfirmed = ledger.unconfirmed_nodes().into_iter();
    let names = unconfirmed.map(|node| &ledger.node(node).unwrap().name);
    pools.chain(names.map(|name| format!("{name} has not confirmed"))).collect()
}
