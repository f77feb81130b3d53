//! `leasehold recover`: lets the survivors of a lost quorum continue as a cluster of their own.
//!
//! The command finds the survivors, prints the plan and what the operator vouches for, and runs the
//! coordinator of `leasehold_server::recovery` once that is confirmed. With `--gone`, it also frees the lost
//! nodes' units, so that one command prepares their replacement, with or without a quorum.

mod lost_nodes;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use leasehold_display::{format_duration, format_list, format_time};
use leasehold_server::recovery::{
    CoordinatorError, LOST_CHECKOUT_TTL_MS, RecoveryChoice, RecoveryId, RecoveryMode, RecoveryPlan,
    RecoveryRequest, RecoveryStep, SurvivorLink, SurvivorState, inspect_and_plan, recover, wire,
};
use leasehold_types::names::{ClusterId, NodeId, ShortText};
use leasehold_wire::v1;
use serde::Serialize;
use tokio::sync::Mutex;
use tonic::Status;

use self::lost_nodes::{GONE_STATEMENT, Informant};
use super::admin::AdminOptions;
use super::members::node_name;
use super::node::NodeArgument;
use super::print::{Code, Effect, print_notice};
use super::serve::parse_checkout_lifetime;
use super::strangers::{self, OtherMachines};
use super::{AdminTarget, Exit, Failure, Output, status};

#[derive(Debug, Args)]
pub(super) struct RecoverOptions {
    /// The names or ids of all members that are lost or cut off, separated by commas. They are removed for
    /// good.
    #[arg(long, value_name = "NODE,..", value_delimiter = ',', required = true)]
    lost: Vec<NodeArgument>,
    /// Shows the mode, what you would vouch for and the wait, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// The cluster's id. It confirms the statement that `--dry-run` prints.
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<ClusterId>,
    /// Rebuilds the cluster, which ends all running calls. This is needed if fewer than half of the
    /// voters survive, or if a survivor's disk was set back to an earlier state.
    #[arg(long)]
    rebuild: bool,
    /// Confirms that the lost machines are off, and that their data directories will never run again.
    /// This frees their units, and also works if the others have a quorum. A rebuild needs it if a
    /// set has an unlimited autonomy.
    #[arg(long)]
    gone: bool,
    #[command(flatten)]
    longest_checkout: LongestCheckout,
    #[command(flatten)]
    other_machines: OtherMachines,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: ShortText,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct LongestCheckout {
    /// The longest lifetime that checkouts have had, such as `2m`. The default is 60s. After a
    /// rebuild or a restore, nodes grant nothing for this time, or for `checkout_ttl_ms` if that is
    /// longer.
    #[arg(long, value_name = "TIME", value_parser = parse_checkout_lifetime)]
    longest_checkout: Option<u64>,
}

impl LongestCheckout {
    pub(super) fn ms(self) -> u64 {
        self.longest_checkout.unwrap_or(LOST_CHECKOUT_TTL_MS)
    }
}

#[derive(Debug, Serialize)]
struct RecoveryOutput {
    cluster: String,
    /// `takeover`, `rebuild`, or `removal` if the survivors have a quorum.
    mode: &'static str,
    survivors: BTreeSet<NodeId>,
    lost: BTreeSet<NodeId>,
    /// The survivor with the newest log.
    chosen: NodeId,
    /// What the operator vouches for.
    statement: String,
    /// In a takeover, how long the lost nodes' units are unavailable. In a rebuild, all units.
    wait_ms: u64,
    /// The lost nodes that keep units with an unlimited autonomy beyond `wait_ms`.
    lost_holders: BTreeSet<NodeId>,
    done: bool,
    #[serde(skip)]
    names: BTreeMap<NodeId, String>,
}

/// The survivors' admin ports.
struct AdminLink {
    targets: BTreeMap<NodeId, AdminTarget>,
    /// The addresses at which lost nodes may answer. A silent one is asked only once, because running
    /// calls don't outlast many timeouts.
    other_addresses: Mutex<Vec<String>>,
    reason: String,
    are_lost_gone: bool,
}

pub(super) async fn run(options: RecoverOptions, output: Output) -> Result<(), Failure> {
    let ids = options.lost.iter().map(NodeArgument::id).collect::<Option<BTreeSet<_>>>();
    let (lost, informant) = match ids {
        Some(ids) if !options.gone => (ids, None),
        Some(_) | None => {
            let informant = Informant::find(&options).await?;
            (informant.resolve(&options.lost)?, Some(informant))
        }
    };
    let request = RecoveryRequest {
        lost,
        longest_checkout_ms: options.longest_checkout.ms(),
        wants_rebuild: options.rebuild,
    };
    if let Some(informant) = &informant
        && options.gone
        && !options.rebuild
    {
        informant.require_off(&request.lost, &options.other_machines).await?;
        if informant.status.leader.is_some() {
            return remove(&options, informant, &request.lost, output).await;
        }
    }
    recover_quorum(&options, informant.as_ref(), &request, output).await
}

async fn recover_quorum(
    options: &RecoverOptions,
    informant: Option<&Informant>,
    request: &RecoveryRequest,
    output: Output,
) -> Result<(), Failure> {
    let link = find_nodes(options, request).await?;
    let survivors: BTreeSet<NodeId> = link.targets.keys().copied().collect();
    let (strangers, plan) =
        tokio::join!(link.find_strangers(options), inspect_and_plan(&link, &survivors, request));
    let plan = plan.map_err(to_failure)?;
    require_cluster(options, plan.cluster)?;
    let mut result = RecoveryOutput::new(&plan, &survivors, request);
    let needs_rebuild = plan.mode != RecoveryMode::Takeover;
    if needs_rebuild && !result.done {
        strangers::refuse(&strangers)?;
    }
    let frees_units = informant.filter(|_| options.gone && !needs_rebuild);
    if let Some(informant) = informant {
        result.add_names(informant);
    }
    if let Some(informant) = frees_units {
        result.statement = format!("{TAKEOVER_STATEMENT} {GONE_STATEMENT}\n{TAKEOVER_EFFECT}");
        result.free_units(informant);
    } else if result.done {
        return output.print_change(Effect::new(false, options.dry_run), &result, |_| {
            "The cluster is recovered already: see `leasehold status`.\n".to_owned()
        });
    }
    if matches!(plan.step, RecoveryStep::Resume { .. } | RecoveryStep::Wait { .. }) {
        print_notice(Code::Note, "this recovery has begun, and is not finished");
    }
    let is_confirmed = options.confirm.is_some()
        && (options.rebuild || !needs_rebuild)
        && (options.gone || !plan.frees_unlimited);
    if options.dry_run || !is_confirmed {
        let rebuild = if needs_rebuild { "--rebuild " } else { "" };
        let gone = if plan.frees_unlimited { "--gone " } else { "" };
        return show_plan(options, &result, &format!("{rebuild}{gone}"), output);
    }
    print_notice(
        Code::Note,
        &format!(
            "the {} is in progress. If it is interrupted, run this command again",
            result.mode
        ),
    );
    recover(&link, &survivors, request).await.map_err(to_failure)?;
    if let Some(informant) = frees_units {
        informant.give_up(&request.lost, options.reason.as_str()).await?;
    }
    result.done = true;
    output.print_change(Effect::CHANGED, &result, RecoveryOutput::done_text)
}

/// With a quorum, no node has to restart.
async fn remove(
    options: &RecoverOptions,
    informant: &Informant,
    lost: &BTreeSet<NodeId>,
    output: Output,
) -> Result<(), Failure> {
    require_cluster(options, informant.cluster())?;
    let members =
        informant.status.nodes.iter().filter(|node| node.lease() != v1::LeaseState::Removed);
    let mut result = RecoveryOutput {
        cluster: informant.cluster().to_string(),
        mode: "removal",
        survivors: members
            .map(|node| NodeId(node.node_id))
            .filter(|id| !lost.contains(id))
            .collect(),
        lost: lost.clone(),
        chosen: NodeId(informant.status.leader.unwrap_or_default()),
        statement: format!("You vouch for this: {GONE_STATEMENT}\n{TAKEOVER_EFFECT}"),
        wait_ms: 0,
        lost_holders: BTreeSet::new(),
        done: false,
        names: BTreeMap::new(),
    };
    result.add_names(informant);
    result.free_units(informant);
    if options.dry_run || options.confirm.is_none() {
        return show_plan(options, &result, "", output);
    }
    informant.give_up(lost, options.reason.as_str()).await?;
    result.done = true;
    output.print_change(Effect::CHANGED, &result, RecoveryOutput::done_text)
}

fn require_cluster(options: &RecoverOptions, found: ClusterId) -> Result<(), Failure> {
    let other = options.confirm.filter(|confirmed| *confirmed != found);
    other.map_or(Ok(()), |other| {
        Err(Failure::failed(format!("these nodes belong to cluster {found}, and not to {other}")))
    })
}

/// `flags`: what the operator has to give beside `--confirm`.
fn show_plan(
    options: &RecoverOptions,
    plan: &RecoveryOutput,
    flags: &str,
    output: Output,
) -> Result<(), Failure> {
    let confirmation = format!("{flags}--confirm {}", plan.cluster);
    output.print_change(Effect::new(true, true), plan, RecoveryOutput::plan_text)?;
    if !options.dry_run {
        return Err(require_confirmation(&confirmation));
    }
    print_notice(
        Code::Note,
        &format!("nothing was changed. To recover, replace --dry-run by: {confirmation}"),
    );
    Ok(())
}

/// Asks the nodes in `--admin`, and then the other members that these name.
async fn find_nodes(
    options: &RecoverOptions,
    request: &RecoveryRequest,
) -> Result<AdminLink, Failure> {
    let connection = &options.connection;
    let mut other_addresses = Vec::new();
    let mut survivors = BTreeMap::new();
    let mut announced = BTreeMap::new();
    let mut failure =
        Failure::failed("every node that answers is in --lost: name a survivor in --admin");
    let ask = async |target: &AdminTarget| identify(target, request).await;
    for (target, answer) in connection.ask_each(&connection.addresses()?, ask).await? {
        match answer {
            Ok(state) if request.lost.contains(&NodeId(state.node_id)) => {
                other_addresses.push(target.address());
            }
            Ok(state) => {
                survivors.insert(NodeId(state.node_id), target);
                announced.extend(state.members);
            }
            // The list may have the addresses of lost nodes, too.
            Err(refusal) => failure = refusal,
        }
    }
    if survivors.is_empty() {
        return Err(failure);
    }
    announced.retain(|id, address| !survivors.contains_key(&NodeId(*id)) && !address.is_empty());
    let lost = announced.extract_if(.., |id, _| request.lost.contains(&NodeId(*id)));
    other_addresses.extend(lost.map(|(_, address)| address));
    let answers = connection.ask_each(announced.values(), ask).await?;
    for ((id, address), (target, answer)) in announced.into_iter().zip(answers) {
        let (node, name) = (NodeId(id), node_name(id));
        // The planner names each member that is neither found nor lost.
        match answer {
            Ok(state) if state.node_id == node.0 => drop(survivors.insert(node, target)),
            Ok(state) => print_notice(
                Code::Risk,
                &format!("node {name}: node {} answers at {address}", node_name(state.node_id)),
            ),
            Err(refusal) => print_notice(Code::Risk, &format!("node {name}: {refusal}")),
        }
    }
    let other_addresses = Mutex::new(other_addresses);
    Ok(AdminLink {
        targets: survivors,
        other_addresses,
        reason: options.reason.to_string(),
        are_lost_gone: options.gone,
    })
}

/// The state of a node that should be lost. `None` if it has no data of a cluster, or does not answer.
async fn inspect_other(target: AdminTarget) -> Option<(NodeId, SurvivorState)> {
    let request = v1::InspectSurvivorRequest::default();
    if let Ok(state) = target.call(target.recovery().inspect_survivor(request)).await {
        return Some((NodeId(state.node_id), wire::parse_state(state).ok()?));
    }
    // A node whose ledger differs can't be inspected.
    let status = status::fetch(&target).await.ok()?;
    let cluster = ClusterId(status.cluster_id[..].try_into().ok()?);
    let state =
        SurvivorState { cluster, has_leader: status.leader.is_some(), ..SurvivorState::default() };
    Some((NodeId(status.answering_node), state))
}

async fn identify(
    target: &AdminTarget,
    request: &RecoveryRequest,
) -> Result<v1::InspectSurvivorResponse, Failure> {
    // Without lost nodes, the node need not wait for their answers.
    let request = v1::InspectSurvivorRequest { lost: Vec::new(), ..wire::wire_request(request) };
    target.call(target.recovery().inspect_survivor(request)).await
}

fn to_failure(error: CoordinatorError) -> Failure {
    let message = error.describe(|node| node_name(node.0));
    match error {
        CoordinatorError::Unfinished { .. } => Failure::unreachable(message),
        CoordinatorError::Refused(_)
        | CoordinatorError::Failed { .. }
        | CoordinatorError::NeedsRebuild => Failure::failed(message),
    }
}

pub(super) fn require_confirmation(options: &str) -> Failure {
    Failure::usage(format!("nothing was changed. If the statement is true, repeat with: {options}"))
}

pub(super) fn rebuild_statement(
    longest_checkout_ms: u64,
    state_unix_ms: i64,
    frees_unlimited: bool,
) -> String {
    let gone = if frees_unlimited {
        " Their data directories will never run again, because they would grant units with an unlimited \
         autonomy even without a quorum."
    } else {
        ""
    };
    format!(
        "You vouch for this: Every other node of the cluster is off and stays off, including any that \
         joined after {since}.{gone} No checkout has had a lifetime above {}.\n\
         If that is wrong, units are granted twice. Changes after {since} are forgotten, such as \
         entitlements and operators' orders. Running calls lose their licenses.",
        format_duration(longest_checkout_ms),
        since = format_time(state_unix_ms),
    )
}

const TAKEOVER_STATEMENT: &str = "You vouch for this: Nobody recovers the lost nodes, or restores a \
     backup. No survivor's disk was set back to an earlier state.";
const TAKEOVER_EFFECT: &str = "Nothing is forgotten, and calls that still have a license keep it.";

impl RecoveryOutput {
    fn new(plan: &RecoveryPlan, survivors: &BTreeSet<NodeId>, request: &RecoveryRequest) -> Self {
        let (mode, statement) = match plan.mode {
            RecoveryMode::Takeover => (
                "takeover",
                format!("{TAKEOVER_STATEMENT}\nThe lost nodes may still run. {TAKEOVER_EFFECT}"),
            ),
            RecoveryMode::Rebuild { longest_checkout_ms } => (
                "rebuild",
                rebuild_statement(longest_checkout_ms, plan.state_unix_ms, plan.frees_unlimited),
            ),
        };
        Self {
            cluster: plan.cluster.to_string(),
            mode,
            survivors: survivors.clone(),
            lost: request.lost.clone(),
            chosen: plan.chosen,
            statement,
            wait_ms: plan.wait_ms,
            lost_holders: plan.lost_holders.clone(),
            done: plan.step == RecoveryStep::Done,
            names: BTreeMap::new(),
        }
    }

    fn add_names(&mut self, informant: &Informant) {
        let nodes = informant.status.nodes.iter();
        self.names = nodes.map(|node| (NodeId(node.node_id), node.name.clone())).collect();
    }

    /// The units of nodes that are gone wait only for their checkouts.
    fn free_units(&mut self, informant: &Informant) {
        let mut lost = self.lost.iter().filter_map(|id| informant.node(*id));
        let has_units = lost.any(|node| node.units_lent + node.units_frozen > 0);
        let v1::Timings { checkout_ttl_ms, clock_drift_ppm, margin_ms, .. } =
            informant.status.timings.unwrap_or_default();
        let drift_ms = checkout_ttl_ms.saturating_mul(clock_drift_ppm).div_ceil(1_000_000);
        self.wait_ms = if has_units { checkout_ttl_ms + drift_ms + margin_ms } else { 0 };
        self.lost_holders.clear();
    }

    fn format_nodes(&self, nodes: &BTreeSet<NodeId>) -> String {
        format_list(nodes.iter().map(|node| match self.names.get(node) {
            Some(name) => format!("node {name} (id {node})"),
            None => format!("node {}", node_name(node.0)),
        }))
    }

    fn plan_text(&self) -> String {
        format!(
            "Cluster:   {}\nMode:      {}\nSurvivors: {}. Node {} has the newest log\n\
             Lost:      {}, to be removed for good\nWait:      {}\n\n{}\n",
            self.cluster,
            self.mode,
            self.format_nodes(&self.survivors),
            node_name(self.chosen.0),
            self.format_nodes(&self.lost),
            self.wait_text(),
            self.statement
        )
    }

    fn done_text(&self) -> String {
        let countdown = if self.wait_ms > 0 && self.lost_holders.is_empty() {
            " `leasehold status` counts down."
        } else {
            ""
        };
        format!(
            "The {} is done: {}.{countdown}\n\
             Next: bring the lost machines back as new nodes, and save a backup.\n",
            self.mode,
            self.wait_text()
        )
    }

    fn wait_text(&self) -> String {
        let wait = format_duration(self.wait_ms);
        match (self.mode, self.wait_ms) {
            ("rebuild", _) => format!("no node grants licenses for {wait}"),
            _ if !self.lost_holders.is_empty() => format!(
                "the units of {} with an unlimited autonomy are unavailable until their node returns, or you run \
                 `leasehold node fence NODE --gone`. The others are usable {}",
                self.format_nodes(&self.lost_holders),
                if self.wait_ms > 0 { format!("within {wait}") } else { "at once".to_owned() }
            ),
            (_, 0) => "all units are usable at once".to_owned(),
            _ => format!("the lost nodes' units are free after {wait}, and the others at once"),
        }
    }
}

impl AdminLink {
    async fn find_strangers(&self, options: &RecoverOptions) -> Vec<String> {
        let Some(survivor) = self.targets.values().next() else { return Vec::new() };
        let addresses = self.other_addresses.lock().await.clone();
        survivor.find_strangers(addresses, &options.other_machines).await
    }

    fn target(&self, node: NodeId) -> Result<&AdminTarget, Status> {
        self.targets.get(&node).ok_or_else(|| Status::not_found("its address is not known"))
    }
}

/// A node that can't be reached may be restarting, so the coordinator has to try again.
fn to_status(failure: Failure) -> Status {
    if failure.exit() == Exit::Unreachable {
        Status::unavailable(failure.to_string())
    } else {
        Status::failed_precondition(failure.to_string())
    }
}

impl SurvivorLink for AdminLink {
    async fn inspect(
        &self,
        node: NodeId,
        request: &RecoveryRequest,
    ) -> Result<SurvivorState, Status> {
        let target = self.target(node)?;
        let state =
            target.call(target.recovery().inspect_survivor(wire::wire_request(request))).await;
        let state = state.map_err(to_status)?;
        if state.node_id != node.0 {
            return Err(Status::failed_precondition(format!(
                "node {} answers at {}: give each survivor's own address, and not a load balancer",
                node_name(state.node_id),
                target.address()
            )));
        }
        wire::parse_state(state)
    }

    async fn inspect_others(&self) -> BTreeMap<NodeId, SurvivorState> {
        let Some(survivor) = self.targets.values().next() else { return BTreeMap::new() };
        let mut addresses = self.other_addresses.lock().await;
        let answers = survivor.ask_others(addresses.clone(), inspect_other).await;
        addresses.retain(|address| answers.contains_key(address));
        answers.into_values().filter(|(node, _)| !self.targets.contains_key(node)).collect()
    }

    async fn seal(&self, node: NodeId, recovery: &RecoveryId) -> Result<(), Status> {
        let target = self.target(node)?;
        let recovery = Some(wire::wire_recovery(recovery));
        let request =
            v1::SealSurvivorRequest { recovery, reason: self.reason.clone(), renounce: false };
        target.call(target.recovery().seal_survivor(request)).await.map(drop).map_err(to_status)
    }

    async fn renounce(&self, node: NodeId, recovery: &RecoveryId) -> Result<(), Status> {
        if !self.are_lost_gone {
            return Err(Status::failed_precondition(
                "the rebuild needs --gone: run the command with --dry-run",
            ));
        }
        let target = self.target(node)?;
        let recovery = Some(wire::wire_recovery(recovery));
        let request =
            v1::SealSurvivorRequest { recovery, reason: self.reason.clone(), renounce: true };
        target.call(target.recovery().seal_survivor(request)).await.map(drop).map_err(to_status)
    }

    async fn resume(
        &self,
        node: NodeId,
        recovery: &RecoveryId,
        choice: &RecoveryChoice,
    ) -> Result<(), Status> {
        let target = self.target(node)?;
        let request = v1::ResumeSurvivorRequest {
            recovery: Some(wire::wire_recovery(recovery)),
            choice: Some(wire::wire_choice(choice)),
            reason: self.reason.clone(),
            gone: self.are_lost_gone,
        };
        target.call(target.recovery().resume_survivor(request)).await.map(drop).map_err(to_status)
    }
}
