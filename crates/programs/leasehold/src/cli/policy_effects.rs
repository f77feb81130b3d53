//! What `leasehold policy` says about the calls that a change denies or evicts.

use std::collections::BTreeSet;

use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    Cell, format_count, format_list, format_rough_duration, format_rows, policy_force_reason,
    policy_rule_name, to_sentence,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::evict::MatchingCalls;
use super::print::non_empty;

#[derive(Debug, Serialize)]
pub(super) struct PolicyEffectsOutput {
    denied: Vec<DeniedRow>,
    uncapped: Vec<UncappedRow>,
    exceeded_caps: Vec<ExceededCapRow>,
    history_days: u64,
    pub(super) evicted: MatchingCalls,
    #[serde(skip)]
    pub(super) force_reason: Option<String>,
}

#[derive(Debug, Serialize)]
struct UncappedRow {
    client: Option<String>,
    tenant: String,
    features: String,
    cap: u64,
    new_tenant: String,
}

#[derive(Debug, Serialize)]
struct ExceededCapRow {
    tenant: String,
    features: String,
    cap: u64,
    in_use: u64,
    days_above: Vec<String>,
    peak: u64,
    is_upper_bound: bool,
}

#[derive(Debug, Serialize)]
struct DeniedRow {
    tenant: String,
    client: Option<String>,
    /// `null`: all features.
    feature: Option<String>,
    rule: Option<String>,
    running_calls: u64,
    last_request_ms: Option<u64>,
}

impl PolicyEffectsOutput {
    pub(super) fn from_wire(effects: v1::PolicyEffects) -> Self {
        let force_reason = policy_force_reason(&effects);
        let v1::PolicyEffects {
            exceeded_caps,
            evicted,
            silent_nodes,
            may_lack_calls,
            history_days,
            denied,
            uncapped,
        } = effects;
        let uncapped = uncapped.into_iter().map(|row| {
            let v1::UncappedClient { client, tenant, features, cap, new_tenant } = row;
            UncappedRow { client: non_empty(client), tenant, features, cap, new_tenant }
        });
        let denied = denied.into_iter().map(|row| DeniedRow {
            rule: policy_rule_name(row.rule()),
            tenant: row.tenant,
            client: non_empty(row.client),
            feature: non_empty(row.feature),
            running_calls: row.running_calls,
            last_request_ms: row.last_request_ms,
        });
        let rows = exceeded_caps.into_iter().map(|cap| ExceededCapRow {
            tenant: cap.tenant,
            features: cap.features,
            cap: cap.cap,
            in_use: cap.units_in_use,
            days_above: cap.days_above,
            peak: cap.peak_units,
            is_upper_bound: cap.is_upper_bound,
        });
        let evicted = MatchingCalls::new(evicted, silent_nodes, may_lack_calls);
        Self {
            denied: denied.collect(),
            exceeded_caps: rows.collect(),
            history_days,
            evicted,
            uncapped: uncapped.collect(),
            force_reason,
        }
    }

    pub(super) fn text(&self) -> String {
        let force = self.force_reason.as_ref();
        self.denied_text()
            + &self.uncapped_text().unwrap_or_default()
            + &self.caps_text()
            + &self.evicted.text("would be evicted by max_duration.")
            + &force.map_or_default(|reason| to_sentence(reason) + " So it needs --force.\n")
    }

    /// Only the parts that name some harm.
    pub(super) fn applied_text(&self) -> String {
        let parts = [
            (!self.denied.is_empty()).then(|| self.denied_text()),
            self.uncapped_text(),
            (!self.exceeded_caps.is_empty()).then(|| self.caps_text()),
            (!self.evicted.is_empty()).then(|| self.evicted.text("evicted by max_duration.")),
        ];
        parts.into_iter().flatten().collect()
    }

    fn denied_text(&self) -> String {
        if self.denied.is_empty() {
            return "No running or recent call would lose its access.\n".to_owned();
        }
        let rows = self.denied.iter().map(|row| {
            let last = row.last_request_ms.map(|ms| format!("{} ago", format_rough_duration(ms)));
            [
                Cell::from(&row.tenant),
                row.client.as_ref().into(),
                row.feature.as_deref().unwrap_or("all").into(),
                row.rule.as_ref().into(),
                row.running_calls.into(),
                last.into(),
            ]
        });
        let columns = [
            Text("Tenant"),
            Text("Client"),
            Text("Feature"),
            Text("Rule"),
            Number("Running calls"),
            Text("Last request"),
        ];
        let running = self.denied.iter().map(|row| row.running_calls).sum();
        let named = self.denied.iter().filter(|row| running == 0 || row.running_calls > 0);
        let tenants = format_list(BTreeSet::from_iter(named.map(|row| &row.tenant)));
        let calls = if running == 0 {
            "Recent calls".to_owned()
        } else {
            format_count(running, "running call")
        };
        format!(
            "{calls} of {tenants} would be denied as new calls. Running calls continue.\n{}\n",
            format_rows(&columns, rows)
        )
    }

    fn uncapped_text(&self) -> Option<String> {
        let rows = self.uncapped.iter().map(|row| {
            let cap = format!("{} {}", row.cap, row.features);
            [
                Cell::from(row.client.as_ref()),
                (&row.tenant).into(),
                cap.into(),
                (&row.new_tenant).into(),
            ]
        });
        let columns = [Text("Client"), Text("Tenant"), Text("Cap"), Text("New tenant")];
        (!self.uncapped.is_empty()).then(|| {
            format!(
                "New calls of these clients leave their cap.\n{}\n",
                format_rows(&columns, rows)
            )
        })
    }

    fn caps_text(&self) -> String {
        let when = format!("now or in {} of history", format_count(self.history_days, "day"));
        if self.exceeded_caps.is_empty() {
            return format!(
                "No use that is known to be a tenant's is above its new cap, {when}.\n"
            );
        }
        let columns = [
            Text("Tenant"),
            Text("Features"),
            Number("Cap"),
            Number("In use"),
            Number("Peak"),
            Number("Days above"),
            Text("Days"),
        ];
        let rows = self.exceeded_caps.iter().map(|row| {
            let days_mark = if row.is_upper_bound { "?" } else { "" };
            // The peaks of a pattern's features may be from different times.
            let peak_mark = if row.features.ends_with('*') { "?" } else { "" };
            let has_days = !row.days_above.is_empty();
            let if_days = |text: String| if has_days { text } else { "-".to_owned() };
            [
                row.tenant.clone(),
                row.features.clone(),
                row.cap.to_string(),
                format!("{}{}", row.in_use, if self.evicted.is_incomplete() { "?" } else { "" }),
                if_days(format!("{}{peak_mark}", row.peak)),
                if_days(format!("{}{days_mark}", row.days_above.len())),
                if_days(format_list(&row.days_above)),
            ]
            .map(Cell::from)
        });
        format!(
            "Use above the new caps, {when}. Caps deny only new calls.\n{}\n",
            format_rows(&columns, rows)
        )
    }
}
