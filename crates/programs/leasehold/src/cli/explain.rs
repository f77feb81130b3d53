//! `leasehold explain`: a dry run of a checkout (an engine's request for license units). For each
//! site, it prints whether a node would grant the request now. If not, it says when a unit is
//! expected to be free. A table shows each license set (a bundle of licenses) with the feature, and
//! whether the engine may use it.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_display::{
    cause_name, describe_dry_run_denial, describe_dry_run_tenant, describe_expectation,
    dry_run_table, format_table, policy_rule_name, reason_name, set_kind_name,
};
use leasehold_wire::v1;
use leasehold_wire::v1::{Expectation, SetObstacle};
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::leaderless::LeaderCheck;
use super::print::non_empty;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct ExplainOptions {
    /// The feature that an engine would ask for.
    feature: String,
    /// Only for engines at this site.
    #[arg(long)]
    site: Option<String>,
    /// How many units the engine would ask for.
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    units: u64,
    /// When the engine's software was built, such as 2026-11-25.
    #[arg(long, value_name = "DAY")]
    build_date: Option<String>,
    /// The client that would ask: the name in its certificate, or its IP address. Its units count
    /// toward the limit for one client. Default: a client that holds no units, and may name any tenant.
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
    /// The tenant that the engine would name. Default: none, so the client's default tenant applies.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    tenant: Option<String>,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct ExplainOutput {
    sites: Vec<SiteExplanation>,
    /// Nodes that did not answer.
    silent_nodes: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct SiteExplanation {
    site: String,
    /// The node that would give this answer. `null`: no node of the site answers.
    node: Option<u64>,
    granted: bool,
    /// Why the checkout would be denied.
    reason: Option<String>,
    /// What the reason means.
    meaning: Option<&'static str>,
    /// What is behind the reason, such as `frozen`.
    cause: Option<&'static str>,
    advice: Option<&'static str>,
    /// The rule of the policy that is the cause, such as `cap_reached`.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<String>,
    /// Which engines can't connect because of their certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejection: Option<String>,
    /// Absent without a policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cap: Option<CapExplanation>,
    sets: Vec<SetExplanation>,
    /// Units that queued requests wait for, at all nodes.
    units_waiting: u64,
    /// When a unit is expected to be free. `null`: not known.
    expected_in_ms: Option<u64>,
    /// Why a unit will become free: a phone call ends (`calls_end`), the units of a failed node are
    /// released (`units_released`), or spare licenses become active (`backup_activated`).
    expectation: Option<String>,
}

/// The tenant's cap for the feature, in the whole cluster.
#[derive(Debug, Serialize)]
struct CapExplanation {
    features: String,
    units: u64,
    units_in_use: u64,
    units_free: u64,
    units_frozen: u64,
}

#[derive(Debug, Serialize)]
struct SetExplanation {
    set: String,
    set_kind: &'static str,
    units_entitled: u64,
    units_in_use: u64,
    units_free: u64,
    /// Idle units that only other tenants may take. They are not in `units_free`.
    #[serde(skip_serializing_if = "Option::is_none")]
    units_reserved_for_others: Option<u64>,
    /// Units that belonged to a failed node, and are not free yet.
    units_frozen: u64,
    /// Why the engine may not use the set, such as `standby`. `null` if it may.
    obstacle: Option<String>,
}

pub(super) async fn run(options: &ExplainOptions, output: Output) -> Result<(), Failure> {
    let ExplainOptions { feature, site, units, build_date, client, tenant, connection } = options;
    let target = connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let request = v1::ExplainRequest {
        feature: feature.clone(),
        site: site.clone().unwrap_or_default(),
        units: *units,
        engine_build_date: build_date.clone().unwrap_or_default(),
        client: client.clone().unwrap_or_default(),
        tenant: tenant.clone().unwrap_or_default(),
    };
    let response = target.call(target.engines().explain(request)).await?;
    let v1::ExplainResponse { sites, silent_nodes } = response;
    warn_of_silent_nodes(&silent_nodes, "their answers are");
    let explained = sites.iter().cloned().map(SiteExplanation::from).collect();
    leader_check.print(output, &ExplainOutput { sites: explained, silent_nodes }, |_| text(&sites))
}

// The API calls the result of a dry run an *outlook*.
impl From<v1::SiteOutlook> for SiteExplanation {
    fn from(dry_run: v1::SiteOutlook) -> Self {
        let reason = Some(dry_run.reason()).filter(|reason| *reason != v1::Reason::Unspecified);
        let expectation = Some(dry_run.expectation())
            .filter(|expectation| *expectation != Expectation::Unspecified);
        let name = |expectation: Expectation| {
            expectation.as_str_name().trim_start_matches("EXPECTATION_").to_lowercase()
        };
        let denial = describe_dry_run_denial(&dry_run);
        Self {
            meaning: denial.map(|denial| denial.meaning),
            cause: cause_name(dry_run.cause()),
            advice: denial.map(|denial| denial.advice),
            rule: policy_rule_name(dry_run.rule()),
            rejection: non_empty(dry_run.rejection),
            tenant: non_empty(dry_run.tenant),
            cap: dry_run.cap.map(CapExplanation::from),
            site: dry_run.site,
            node: Some(dry_run.node_id).filter(|node| *node > 0),
            granted: dry_run.granted,
            reason: reason.map(reason_name),
            sets: dry_run.sets.into_iter().map(SetExplanation::from).collect(),
            units_waiting: dry_run.units_waiting,
            expected_in_ms: dry_run.expected_in_ms,
            expectation: expectation.map(name),
        }
    }
}

impl From<v1::CapOutlook> for CapExplanation {
    fn from(cap: v1::CapOutlook) -> Self {
        let v1::CapOutlook { features, units, units_in_use, units_free, units_frozen } = cap;
        Self { features, units, units_in_use, units_free, units_frozen }
    }
}

impl From<v1::SetOutlook> for SetExplanation {
    fn from(set: v1::SetOutlook) -> Self {
        let obstacle = Some(set.obstacle());
        let obstacle = obstacle
            .filter(|obstacle| !matches!(obstacle, SetObstacle::None | SetObstacle::Unspecified));
        let name = |obstacle: SetObstacle| {
            obstacle.as_str_name().trim_start_matches("SET_OBSTACLE_").to_lowercase()
        };
        Self {
            set_kind: set_kind_name(set.kind()),
            set: set.set,
            units_entitled: set.units_entitled,
            units_in_use: set.units_in_use,
            units_free: set.units_free,
            units_reserved_for_others: Some(set.units_reserved_for_others)
                .filter(|count| *count > 0),
            units_frozen: set.units_frozen,
            obstacle: obstacle.map(name),
        }
    }
}

fn text(sites: &[v1::SiteOutlook]) -> String {
    let mut parts = Vec::from_iter(sites.iter().map(site_text));
    let sets = dry_run_table(sites);
    if !sets.rows.is_empty() {
        parts.push(format_table(&sets));
    }
    parts.join("\n")
}

fn site_text(dry_run: &v1::SiteOutlook) -> String {
    let denial = describe_dry_run_denial(dry_run);
    let rejection = non_empty(dry_run.rejection.clone());
    let verdict = match denial {
        _ if dry_run.node_id == 0 => "no node answers here, so engines ask other sites".to_owned(),
        _ if dry_run.granted && rejection.is_some() => "GRANTED, but not to all".to_owned(),
        _ if dry_run.granted => "GRANTED".to_owned(),
        Some(denial) => format!("{}: {}", reason_name(dry_run.reason()), denial.meaning),
        None if rejection.is_some() => "REJECTED".to_owned(),
        None => "not known".to_owned(),
    };
    let waiting = dry_run.units_waiting;
    let lines = [
        Some(format!("{}: {verdict}", dry_run.site)),
        rejection,
        describe_dry_run_tenant(dry_run),
        describe_expectation(dry_run),
        denial.map(|denial| denial.advice.to_owned()),
        (waiting > 0).then(|| format!("{waiting} units are being waited for at all nodes")),
    ];
    lines.into_iter().flatten().map(|line| line + "\n").collect()
}
