//! `leasehold explain`: a dry run of a checkout (an engine's request for license units). For each
//! site, it prints whether a node would grant the request now. If not, it says when a unit is
//! expected to be free. A table shows each license set (a bundle of licenses) with the feature, and
//! whether the engine may use it.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_display::{
    cause_advice, cause_name, describe_dry_run_denial, describe_dry_run_tenant,
    describe_expectation, describe_obstacle, new_table, policy_rule_name, reason_name,
    render_table, set_kind_name,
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
    meaning: Option<String>,
    /// What is behind the reason, such as `frozen`.
    cause: Option<&'static str>,
    advice: Option<String>,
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
    #[serde(skip)]
    tenant_text: Option<String>,
    sets: Vec<SetExplanation>,
    /// Units that queued requests wait for, at all nodes.
    units_waiting: u64,
    /// When a unit is expected to be free. `null`: not known.
    expected_in_ms: Option<u64>,
    /// Why a unit will become free: a phone call ends (`calls_end`), the units of a failed node are
    /// released (`units_released`), or spare licenses become active (`backup_activated`).
    expectation: Option<String>,
    /// The same as a text for people.
    #[serde(skip)]
    expectation_text: Option<String>,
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
    /// The same as a text for people.
    #[serde(skip)]
    obstacle_text: &'static str,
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
    let sites = sites.into_iter().map(SiteExplanation::from).collect();
    leader_check.print(output, &ExplainOutput { sites, silent_nodes }, ExplainOutput::text)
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
        Self {
            expectation_text: describe_expectation(&dry_run),
            tenant_text: describe_dry_run_tenant(&dry_run),
            meaning: reason.map(|_| describe_dry_run_denial(&dry_run)),
            cause: cause_name(dry_run.cause()),
            advice: non_empty(cause_advice(dry_run.cause()).to_owned()),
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
            obstacle_text: describe_obstacle(set.obstacle()),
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

impl ExplainOutput {
    fn text(&self) -> String {
        self.sites.iter().map(SiteExplanation::text).collect::<Vec<_>>().join("\n")
    }
}

const COLUMNS: [&str; 6] = ["SET", "ENTITLED", "IN USE", "FREE", "FROZEN", "SERVES THE ENGINE"];

impl SiteExplanation {
    fn text(&self) -> String {
        let verdict = match (&self.reason, &self.meaning) {
            _ if self.node.is_none() => {
                "no node answers here, so engines ask other sites".to_owned()
            }
            _ if self.granted && self.rejection.is_some() => "GRANTED, but not to all".to_owned(),
            _ if self.granted => "GRANTED".to_owned(),
            (Some(reason), Some(meaning)) => format!("{reason}: {meaning}"),
            _ if self.rejection.is_some() => "REJECTED".to_owned(),
            (Some(_) | None, _) => "not known".to_owned(),
        };
        let mut text = format!("{}: {verdict}\n", self.site);
        for line in [&self.rejection, &self.tenant_text, &self.expectation_text, &self.advice]
            .into_iter()
            .flatten()
        {
            text += &format!("{line}\n");
        }
        if self.units_waiting > 0 {
            text += &format!("{} units are being waited for at all nodes\n", self.units_waiting);
        }
        if self.sets.is_empty() {
            return text;
        }
        let numeric_columns = &COLUMNS[1..5];
        let mut table = new_table(&COLUMNS, numeric_columns);
        table.add_rows(self.sets.iter().map(SetExplanation::cells));
        text + &render_table(&table)
    }
}

impl SetExplanation {
    fn cells(&self) -> [String; COLUMNS.len()] {
        [
            self.set.clone(),
            self.units_entitled.to_string(),
            self.units_in_use.to_string(),
            self.units_free.to_string(),
            self.units_frozen.to_string(),
            self.obstacle_text.to_owned(),
        ]
    }
}
