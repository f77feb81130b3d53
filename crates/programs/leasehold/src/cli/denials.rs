//! `leasehold denials`: lists the last running calls that lost their license, and the last callers
//! whose checkout (request for license units) was denied. Each row has the reason. A denial also
//! says whether the caller got a license soon afterwards.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_display::{
    Cell, CellFormats, DenialTotals, INEXACT_COUNT_NOTE, OLDER_DENIALS_NOTE, cause_name,
    denials_table, denied_caller_name, describe_past_causes, ended_calls_table, format_call_count,
    format_list, format_table, format_timestamp, is_lost_call, known_call_count, policy_rule_name,
    reason_name,
};
use leasehold_wire::v1;
use serde::Serialize;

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
    totals: TotalsOutput,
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
    /// Callers at a full cap or a reservation. Like the next three, they are in no other sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    denied_by_policy: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    optional: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    evicted: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    abandoned: Option<u64>,
    /// Whether older rows may be missing.
    limit_reached: bool,
}

impl From<DenialTotals> for TotalsOutput {
    fn from(totals: DenialTotals) -> Self {
        Self {
            lost_calls: known_call_count(totals.lost_calls),
            lost_calls_exact: totals.lost_calls.is_exact,
            went_without: known_call_count(totals.went_without),
            went_without_exact: totals.went_without.is_exact,
            got_it_later: totals.got_it_later,
            undecided: totals.undecided,
            unknown: totals.unknown,
            denied_by_policy: Some(totals.denied_by_policy).filter(|count| *count > 0),
            optional: Some(totals.optional).filter(|count| *count > 0),
            evicted: Some(totals.evicted).filter(|count| *count > 0),
            abandoned: Some(totals.abandoned).filter(|count| *count > 0),
            limit_reached: totals.is_cut,
        }
    }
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
    /// The engine had a fallback, so only this checkout went without, and no caller.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    optional: bool,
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
    let totals = DenialTotals::new(&response, *limit);
    let content = DenialsOutput {
        lost_calls: response.lost_calls.iter().cloned().map(DenialRow::from).collect(),
        denials: response.denials.iter().cloned().map(DenialRow::from).collect(),
        silent_nodes: response.silent_nodes.clone(),
        totals: totals.into(),
    };
    output.print(&content, |_| text(&response, totals))
}

impl From<v1::DeniedCheckout> for DenialRow {
    fn from(denied: v1::DeniedCheckout) -> Self {
        let got_it_after_ms = Some(denied.got_it_after_ms).filter(|ms| *ms > 0);
        Self {
            abandoned: denied.is_abandoned,
            optional: denied.is_optional,
            cause: cause_name(denied.cause()),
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

pub(super) struct Terminal;

impl CellFormats for Terminal {
    fn time(&self, unix_ms: i64) -> Cell {
        format_timestamp(unix_ms).into()
    }

    fn node(&self, id: u64) -> Cell {
        super::members::node_name(id).into()
    }
}

fn text(response: &v1::ListDenialsResponse, totals: DenialTotals) -> String {
    let v1::ListDenialsResponse { lost_calls, denials, silent_nodes, .. } = response;
    if lost_calls.is_empty() && denials.is_empty() {
        let nodes = if silent_nodes.is_empty() { "nodes" } else { "nodes that answered" };
        let is_uncertain = response.are_denials_uncertain || response.are_lost_calls_uncertain;
        let doubt = if is_uncertain { ", but may have missed some" } else { "" };
        return format!("the {nodes} know of no such denial{doubt}; {OLDER_DENIALS_NOTE}\n");
    }
    let (lost, ended): (Vec<_>, Vec<_>) = lost_calls.iter().partition(|call| is_lost_call(call));
    let denied_heading = if lost_calls.is_empty() { "" } else { "callers that were denied:\n" };
    let tables = [
        ("running calls that lost their license:\n", ended_calls_table("", &lost, &Terminal)),
        ("checkouts that were evicted or abandoned:\n", ended_calls_table("", &ended, &Terminal)),
        (denied_heading, denials_table(&Vec::from_iter(denials), &Terminal)),
    ];
    let tables = tables.iter().filter(|(_, table)| !table.rows.is_empty());
    let mut lines =
        Vec::from_iter(tables.map(|(heading, table)| format!("{heading}{}", format_table(table))));
    let sums = totals.labeled().into_iter();
    let sums =
        sums.map(|(label, sum)| format!("{}: {}", label.to_lowercase(), format_call_count(sum)));
    lines.push(Vec::from_iter(sums).join("; "));
    if !totals.went_without.is_exact || !totals.lost_calls.is_exact {
        lines.push(INEXACT_COUNT_NOTE.to_owned());
    }
    if !silent_nodes.is_empty() {
        let nodes = format_list(silent_nodes.iter().map(|id| super::members::node_name(*id)));
        lines.push(format!("these totals may lack the nodes that did not answer: {nodes}"));
    }
    if totals.is_cut {
        let advice = "raise --limit, or see `leasehold history` for all";
        lines.push(format!("these totals cover only the rows above: {advice}"));
    }
    lines.push(OLDER_DENIALS_NOTE.to_owned());
    lines.extend(describe_past_causes(response, |unix_ms| Terminal.time(unix_ms).text));
    lines.join("\n") + "\n"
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
        let text = text(&response, DenialTotals::new(&response, 1));
        let mut rest = text.as_str();
        for part in [
            "2001:db8::7",
            "not renewed in time",
            "callers that were denied",
            "lost calls: 1?; went without: ?; got it soon after: 0; not decided yet: 1",
            "did not answer: 3",
            "raise --limit",
        ] {
            rest = rest.split_once(part).unwrap_or_else(|| panic!("{part}: {text}")).1;
        }
    }
}
