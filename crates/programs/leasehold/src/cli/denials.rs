//! `leasehold denials`: lists the last running calls that lost their license, and the last callers
//! whose checkout (request for license units) was denied. Each row has the reason. A denial also
//! says whether the caller got a license soon afterwards.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_display::{
    DenialTotals, INEXACT_COUNT_NOTE, cause_name, denied_caller_name, describe_causes,
    describe_denied_caller, describe_denied_units, describe_last_answer, format_call_count,
    format_list, format_timestamp, is_intended_denial, is_lost_call, known_call_count,
    new_tenant_table, policy_rule_name, reason_name, render_table,
};
use leasehold_wire::v1;
use serde::{Serialize, Serializer};

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::print::non_empty;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct DenialsOptions {
    /// Shows only calls and callers that asked for this feature.
    feature: Option<String>,
    /// Shows only calls and callers of this tenant.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    tenant: Option<String>,
    /// How many lost calls and how many denials to show: the newest ones.
    #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct DenialsOutput {
    /// Calls that were lost, evicted or abandoned, the oldest first.
    lost_calls: Vec<DenialRow>,
    /// The oldest denial first.
    denials: Vec<DenialRow>,
    /// Nodes that did not answer. Their rows may be missing.
    silent_nodes: Vec<u64>,
    #[serde(serialize_with = "serialize_totals")]
    totals: DenialTotals,
    #[serde(skip)]
    advice: Vec<String>,
}

/// The sums of the listed rows. A count is `null` if it is 0 and not exact.
#[derive(Debug, Serialize)]
struct TotalsOutput {
    lost_calls: Option<u64>,
    lost_calls_exact: bool,
    went_without: Option<u64>,
    went_without_exact: bool,
    got_it_later: u64,
    undecided: u64,
    unknown: u64,
    /// Callers at a full cap or a reservation. Like `evicted` and `abandoned`, they are in no other sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    denied_by_policy: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    evicted: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    abandoned: Option<u64>,
    /// Whether older rows may be missing.
    limit_reached: bool,
}

fn serialize_totals<S: Serializer>(
    totals: &DenialTotals,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let output = TotalsOutput {
        lost_calls: known_call_count(totals.lost_calls),
        lost_calls_exact: totals.lost_calls.is_exact,
        went_without: known_call_count(totals.went_without),
        went_without_exact: totals.went_without.is_exact,
        got_it_later: totals.got_it_later,
        undecided: totals.undecided,
        unknown: totals.unknown,
        denied_by_policy: Some(totals.denied_by_policy).filter(|count| *count > 0),
        evicted: Some(totals.evicted).filter(|count| *count > 0),
        abandoned: Some(totals.abandoned).filter(|count| *count > 0),
        limit_reached: totals.is_cut,
    };
    output.serialize(serializer)
}

#[derive(Debug, Serialize)]
struct DenialRow {
    at: Option<String>,
    /// The client's name or address. `null` if the node no longer stores it.
    client: Option<String>,
    /// Absent without a policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    /// The engine's IP address. `null` if it is not known.
    address: Option<String>,
    site: String,
    node: u64,
    #[serde(rename = "wanted")]
    requested: Vec<RequestedFeature>,
    /// `UNSPECIFIED`: no request or renewal reached a node in time.
    reason: String,
    /// What is behind the reason, such as `frozen`.
    cause: Option<&'static str>,
    /// The rule of the policy that is the cause, such as `cap_reached`.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<String>,
    /// The feature that the reason is about, with its units at that moment.
    feature: Option<String>,
    units_in_use: u64,
    /// Units that belonged to a failed node, and were not free yet.
    units_frozen: u64,
    units_entitled: u64,
    /// How often this request was denied.
    times: u32,
    /// What became of the caller: `undecided`, `went_without`, `got_it_later`, `unknown` or
    /// `lost_license`.
    caller: String,
    got_it_after_ms: Option<u64>,
    /// The checkout expired at a healthy node, so it is no lost call.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    abandoned: bool,
    #[serde(skip)]
    is_lost: bool,
    /// The texts for the table.
    #[serde(skip)]
    reason_text: String,
    #[serde(skip)]
    caller_text: String,
    #[serde(skip)]
    units_text: Option<String>,
}

#[derive(Debug, Serialize)]
struct RequestedFeature {
    feature: String,
    units: u64,
}

pub(super) async fn run(options: &DenialsOptions, output: Output) -> Result<(), Failure> {
    let DenialsOptions { feature, tenant, limit, connection } = options;
    let target = connection.target().await?;
    let feature = feature.clone().unwrap_or_default();
    let request = v1::ListDenialsRequest {
        feature,
        tenant: tenant.clone().unwrap_or_default(),
        limit: *limit,
    };
    let response = target.call(target.engines().list_denials(request)).await?;
    warn_of_silent_nodes(&response.silent_nodes, "their denials are");
    output.print(&DenialsOutput::new(response, *limit), DenialsOutput::text)
}

impl From<v1::DeniedCheckout> for DenialRow {
    fn from(denied: v1::DeniedCheckout) -> Self {
        let got_it_after_ms = Some(denied.got_it_after_ms).filter(|ms| *ms > 0);
        Self {
            abandoned: denied.is_abandoned,
            cause: cause_name(denied.cause()),
            units_text: describe_denied_units(&denied),
            is_lost: is_lost_call(&denied),
            reason_text: describe_last_answer(&denied),
            caller_text: if is_intended_denial(&denied)
                && denied.caller() != v1::DeniedCaller::GotItLater
            {
                "denied by policy".to_owned()
            } else {
                describe_denied_caller(denied.caller(), got_it_after_ms)
            },
            caller: denied_caller_name(denied.caller()),
            reason: reason_name(denied.reason()),
            rule: policy_rule_name(denied.rule()),
            tenant: non_empty(denied.tenant),
            at: format_timestamp(denied.unix_ms),
            client: non_empty(denied.client),
            address: non_empty(denied.address),
            site: denied.site,
            node: denied.node_id,
            requested: denied
                .wanted
                .into_iter()
                .map(|item| RequestedFeature { feature: item.feature, units: item.units })
                .collect(),
            feature: non_empty(denied.feature),
            units_in_use: denied.units_in_use,
            units_frozen: denied.units_frozen,
            units_entitled: denied.units_entitled,
            times: denied.times,
            got_it_after_ms,
        }
    }
}

const LOST_CALL_COLUMNS: [&str; 7] =
    ["TIME", "CLIENT", "ADDRESS", "HELD", "REASON", "SITE", "NODE"];
const DENIAL_COLUMNS: [&str; 9] =
    ["TIME", "CLIENT", "ADDRESS", "WANTED", "REASON", "IN USE", "SITE", "NODE", "THE CALLER"];

impl DenialsOutput {
    fn new(response: v1::ListDenialsResponse, limit: u32) -> Self {
        Self {
            totals: DenialTotals::new(&response, limit),
            advice: describe_causes(&response.denials).collect(),
            lost_calls: response.lost_calls.into_iter().map(DenialRow::from).collect(),
            denials: response.denials.into_iter().map(DenialRow::from).collect(),
            silent_nodes: response.silent_nodes,
        }
    }

    fn text(&self) -> String {
        if self.lost_calls.is_empty() && self.denials.is_empty() {
            let nodes = if self.silent_nodes.is_empty() { "nodes" } else { "nodes that answered" };
            return format!("the {nodes} know of no such denial since they started\n");
        }
        let mut text = String::new();
        for (is_lost, heading) in [
            (true, "running calls that lost their license"),
            (false, "checkouts that were evicted or abandoned"),
        ] {
            let rows = self.lost_calls.iter().filter(|row| row.is_lost == is_lost);
            if rows.clone().next().is_some() {
                let rows = rows.map(|row| (row.lost_call_cells(), row.tenant.as_deref()));
                let table = new_tenant_table(LOST_CALL_COLUMNS, &[], rows);
                text += &format!("{heading}:\n{}\n", render_table(&table));
            }
        }
        if !self.denials.is_empty() {
            let rows = self.denials.iter().map(|row| (row.denial_cells(), row.tenant.as_deref()));
            let table = new_tenant_table(DENIAL_COLUMNS, &["IN USE"], rows);
            let heading = if text.is_empty() { "" } else { "callers that were denied:\n" };
            text += &format!("{heading}{}\n", render_table(&table));
        }
        text + &self.totals_text()
    }

    fn totals_text(&self) -> String {
        let DenialTotals {
            lost_calls,
            went_without,
            got_it_later,
            undecided,
            unknown,
            denied_by_policy,
            evicted,
            abandoned,
            is_cut,
        } = self.totals;
        let mut lines = Vec::new();
        if !self.lost_calls.is_empty() {
            lines.push(format!("calls that lost their license: {}", format_call_count(lost_calls)));
        }
        if !self.denials.is_empty() {
            let open = [("not decided yet", undecided), ("outcome not known", unknown)];
            let open = open.iter().filter(|(_, count)| *count > 0);
            lines.push(format!(
                "callers who went without a license: {}; who got it soon after: {got_it_later}{}",
                format_call_count(went_without),
                open.map(|(label, count)| format!("; {label}: {count}")).collect::<String>()
            ));
        }
        let intended = [
            ("calls that were evicted", evicted),
            ("checkouts that were abandoned", abandoned),
            ("callers denied by policy, at a cap or a reservation", denied_by_policy),
        ];
        for (label, count) in intended.into_iter().filter(|(_, count)| *count > 0) {
            lines.push(format!("in addition, {label}: {count}"));
        }
        if !went_without.is_exact {
            lines.push(INEXACT_COUNT_NOTE.to_owned());
        }
        if !self.silent_nodes.is_empty() {
            let nodes = format_list(&self.silent_nodes);
            lines.push(format!("these totals may lack the nodes that did not answer: {nodes}"));
        }
        if is_cut {
            let advice = "raise --limit, or see `leasehold history` for all";
            lines.push(format!("these totals cover only the rows above: {advice}"));
        }
        lines.extend(self.advice.iter().cloned());
        lines.join("\n") + "\n"
    }
}

impl DenialRow {
    fn lost_call_cells(&self) -> [String; LOST_CALL_COLUMNS.len()] {
        let [time, client, address, held, reason, _, site, node, _] = self.denial_cells();
        [time, client, address, held, reason, site, node]
    }

    fn denial_cells(&self) -> [String; DENIAL_COLUMNS.len()] {
        let requested = self.requested.iter().map(|item| match item.units {
            1 => item.feature.clone(),
            units => format!("{}={units}", item.feature),
        });

        [
            self.at.clone().unwrap_or_else(|| "-".to_owned()),
            self.client.clone().unwrap_or_else(|| "unknown".to_owned()),
            self.address.clone().unwrap_or_else(|| "-".to_owned()),
            requested.collect::<Vec<_>>().join(" "),
            self.reason_text.clone(),
            self.units_text.clone().unwrap_or_else(|| "-".to_owned()),
            self.site.clone(),
            super::members::node_name(self.node),
            self.caller_text.clone(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_calls_come_first_and_the_totals_say_what_they_lack() {
        let row = |caller: v1::DeniedCaller| v1::DeniedCheckout {
            caller: caller.into(),
            call_key: Some(1),
            address: "2001:db8::7".to_owned(),
            ..Default::default()
        };
        let response = v1::ListDenialsResponse {
            lost_calls: vec![row(v1::DeniedCaller::LostLicense)],
            denials: vec![row(v1::DeniedCaller::Undecided)],
            silent_nodes: vec![3],
            ..Default::default()
        };
        let text = DenialsOutput::new(response, 1).text();
        let mut rest = text.as_str();
        for part in [
            "2001:db8::7",
            "not renewed in time",
            "callers that were denied",
            "lost their license: 1?",
            "without a license: ?; who got it soon after: 0; not decided yet: 1",
            "did not answer: 3",
            "raise --limit",
        ] {
            rest = rest.split_once(part).unwrap_or_else(|| panic!("{part}: {text}")).1;
        }
    }
}
