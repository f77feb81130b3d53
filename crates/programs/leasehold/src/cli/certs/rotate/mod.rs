//! `leasehold certs rotate`: replaces the authorities of a running cluster, and brings its folder up to date.
//!
//! Without a named step, it replaces both. No node can see which authorities an engine trusts, but an engine uses a
//! certificate only if its `ca.pem` has the issuer. So the new client certificates come first, and prove that the engines
//! have the new `ca.pem`:
//!
//! | step | nodes' authority | clients' authority | before it |
//! |---|---|---|---|
//! | 1 | add | add | |
//! | 2 | | switch | all nodes have step 1 |
//! | 3 | switch | retire | no program uses an old certificate |
//! | 4 | retire | | all nodes have step 3 |

mod checks;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use leasehold_authority::Authorities;
use leasehold_display::{format_list, format_time};
use leasehold_transport::Callers::{self, Clients, Nodes};
use leasehold_types::certificate::RotationStep::{self, Add, Retire, Switch};
use leasehold_types::certificate::{BACKDATING_S, RotationState};
use leasehold_wire::v1;
use serde::Serialize;

use super::secret::AuthorityFiles;
use crate::cli::admin::{AdminOptions, AdminTarget};
use crate::cli::preview::DRY_RUN_LINE;
use crate::cli::print::{Code, Effect, print_notice};
use crate::cli::setup::clients::{find_profile, renew_profile};
use crate::cli::setup::folder::{DEFAULT_FOLDER, Folder, folder_option};
use crate::cli::setup::plan::Plan;
use crate::cli::setup::running::{refusal, require_current};
use crate::cli::{Failure, Output, status};

#[derive(Debug, Args)]
pub(in crate::cli) struct RotateOptions {
    /// Takes this step for one authority. Give cluster.secret to every node before you take the next, which is
    /// refused otherwise.
    step: Option<Step>,
    /// Begins to replace both secrets. Then repeat the command without this option, until no rotation is in progress.
    #[arg(long, conflicts_with = "step")]
    begin: bool,
    /// The cluster's folder. To ask the nodes, the command uses the profile that trusts this cluster.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_FOLDER)]
    dir: PathBuf,
    /// With a step: replaces the authority of engines and people, instead of the nodes' secret. Issue all their
    /// certificates again between switch and retire.
    #[arg(long, requires = "step")]
    clients: bool,
    /// Takes the named step although no node answers. You vouch that all nodes have the step before.
    #[arg(long, requires = "step")]
    offline: bool,
    /// Makes all checks, and changes no file.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Step {
    /// Nodes and clients trust a new authority beside the old one.
    Add,
    /// New certificates come from the new authority.
    Switch,
    /// The old authority is no longer trusted.
    Retire,
}

#[derive(Debug, Serialize)]
struct RotateOutput {
    #[serde(flatten)]
    authorities: AuthorityFiles,
    /// The files that are new or have changed.
    files: Vec<PathBuf>,
    /// No rotation is in progress, and all nodes have the folder's secret.
    finished: bool,
}

/// What a run has done to the folder in memory.
struct Outcome {
    summary: String,
    next: String,
    is_finished: bool,
}

pub(super) async fn run(options: &RotateOptions, output: Output) -> Result<(), Failure> {
    let RotateOptions { step, dir, clients, dry_run, connection, .. } = options;
    let mut folder =
        Folder::read(dir, Authorities::read_folder(dir).map_err(anyhow::Error::from)?)?;
    let profile = find_profile(&folder.authorities);
    let connection = connection.or_profile(profile.as_ref().map(|(name, _)| name.as_str()));
    let asked = async {
        let target = connection.target().await?;
        let nodes = status::fetch(&target).await?.nodes;
        Ok::<_, Failure>((target, nodes))
    };
    let asked = asked.await;
    if let Ok((_, nodes)) = &asked {
        require_current(dir, &folder.authorities, nodes)?;
    }
    let asked = asked.map(|(target, nodes)| (target, checks::members_to_check(nodes)));
    let outcome = match step {
        Some(step) => {
            let step = [Add, Switch, Retire][*step as usize];
            take_named_step(
                &mut folder,
                (if *clients { Clients } else { Nodes }, step),
                asked,
                options.offline,
            )
            .await?
        }
        None => take_next_step(&mut folder, options.begin, asked?).await?,
    };
    let mut plan = Plan::default();
    folder.plan_authorities(&mut plan);
    folder.plan_parts(&mut plan)?;
    // The next step needs it.
    profile.iter().try_for_each(|(_, profile)| renew_profile(&mut plan, &folder, profile))?;
    if !dry_run {
        plan.carry_out()?;
    }
    let result = RotateOutput {
        authorities: AuthorityFiles::in_folder(dir),
        files: plan.files(),
        finished: outcome.is_finished,
    };
    output.print_change(Effect::new(!result.files.is_empty(), *dry_run), &result, |_| {
        let Outcome { summary, next, .. } = &outcome;
        if *dry_run {
            format!("{summary}\n{DRY_RUN_LINE}")
        } else {
            format!("{summary}\n{}{next}", plan.destinations(dir))
        }
    })
}

async fn take_next_step(
    folder: &mut Folder,
    begins: bool,
    (target, members): (AdminTarget, Vec<v1::NodeStatus>),
) -> Result<Outcome, Failure> {
    let [of_nodes, of_clients] = [state(folder, Nodes)?, state(folder, Clients)?];
    let command = format!("leasehold certs rotate{}", folder_option("--dir", &folder.path));
    if begins && (of_nodes.step, of_clients.step) != (Retire, Retire) {
        return Err(refusal(&format!(
            "a rotation is in progress. Finish it with `{command}`. If its new secrets are known to someone who has left, \
             then begin another"
        )));
    }
    require_folder_at_nodes(folder, &members, of_nodes.step, of_clients.step)?;
    let to_nodes =
        format!("{}. No node needs a restart.\nThen run `{command}`.\n", where_secret_goes(folder));
    let (steps, summary, next): (&[_], _, _) = match (of_nodes.step, of_clients.step) {
        (Retire, Retire) if !begins => return Ok(finished(&of_nodes, &of_clients, &command)),
        (Add | Retire, Retire) => (
            &[(Nodes, Add), (Clients, Add)],
            "Step 1 of 4: nodes trust two new authorities beside the old ones.",
            to_nodes,
        ),
        (_, Add) => {
            let others = "Issue each other certificate again, with `leasehold certs issue --replace`. `leasehold certs list` has those that were used";
            let next = format!(
                "{others}. Each client needs its new certificate, its key and the new ca.pem.\nThen run `{command}`.\n"
            );
            (
                &[(Clients, Switch)],
                "Step 2 of 4: clients get certificates of the new authority.",
                next,
            )
        }
        (step, Switch) => {
            if step == Add {
                require_provable_trust(
                    folder,
                    &members,
                    of_nodes.begins_s.saturating_sub(of_clients.begins_s),
                )?;
            }
            checks::require_clients_renewed(folder, &target).await?;
            let steps: &[_] = if step == Add {
                &[(Nodes, Switch), (Clients, Retire)]
            } else {
                &[(Clients, Retire)]
            };
            (
                steps,
                "Step 3 of 4: nodes use their new authority, and reject the old certificates of clients.",
                to_nodes,
            )
        }
        (Switch, Retire) => {
            let next = format!(
                "Give ca.pem to all other clients, so that no machine can pose as a node to them. {to_nodes}"
            );
            (
                &[(Nodes, Retire)],
                "Step 4 of 4: nodes and clients no longer trust the nodes' old authority.",
                next,
            )
        }
    };
    for (callers, step) in steps {
        folder.authorities.rotate(*callers, *step).map_err(anyhow::Error::from)?;
    }
    Ok(Outcome { summary: summary.to_owned(), next, is_finished: false })
}

/// A node only trusts the clients' authorities, so which of them signs is nothing to it.
fn require_folder_at_nodes(
    folder: &Folder,
    members: &[v1::NodeStatus],
    of_nodes: RotationStep,
    of_clients: RotationStep,
) -> Result<(), Failure> {
    let steps = [(Nodes, of_nodes), (Clients, if of_clients == Switch { Add } else { of_clients })];
    let has_folder = |node| {
        steps.iter().try_fold(true, |has_all, (callers, step)| {
            Some(has_all && checks::has_step(folder, node, *callers, *step)?)
        })
    };
    let with = |wanted| {
        Vec::from_iter(
            members.iter().filter(|node| has_folder(*node) == wanted).map(|node| &node.name),
        )
    };
    match (with(None), with(Some(false))) {
        _ if members.is_empty() => Err(refusal("the nodes have formed no cluster yet")),
        (silent, _) if !silent.is_empty() => Err(refusal(&format!(
            "these nodes have not reported their secret: {}. Start them, or else fence or remove them",
            format_list(silent)
        ))),
        (_, behind) if !behind.is_empty() => Err(refusal(&format!(
            "these nodes lack the last step: {}. {}, wait 10 s, and repeat this",
            format_list(behind),
            where_secret_goes(folder)
        ))),
        _ => Ok(()),
    }
}

/// `nodes_later_s`: how much later the nodes' new authority was added than the clients'.
fn require_provable_trust(
    folder: &Folder,
    members: &[v1::NodeStatus],
    nodes_later_s: u64,
) -> Result<(), Failure> {
    const SAME_STEP_S: u64 = 60;
    let cause = match members.iter().find(|node| node.accepts_anonymous_engines && !node.is_witness)
    {
        Some(node) => format!("node {} accepts engines without a certificate", node.name),
        None if nodes_later_s > SAME_STEP_S => "their certificates may be older than it".to_owned(),
        None => return Ok(()),
    };
    Err(refusal(&format!(
        "it can't be checked whether all engines have the new ca.pem: {cause}. Give it to them, and confirm that with \
         `leasehold certs rotate switch{}`",
        folder_option("--dir", &folder.path)
    )))
}

fn finished(of_nodes: &RotationState, of_clients: &RotationState, command: &str) -> Outcome {
    let [nodes, clients] = [of_nodes, of_clients]
        .map(|state| format_time((state.begins_s + BACKDATING_S).cast_signed() * 1_000));
    Outcome {
        summary: format!(
            "No rotation is in progress. All nodes trust only the nodes' authority from {nodes}, and the clients' from {clients}."
        ),
        next: format!("To replace both, run `{command} --begin`.\n"),
        is_finished: true,
    }
}

async fn take_named_step(
    folder: &mut Folder,
    (callers, step): (Callers, RotationStep),
    asked: Result<(AdminTarget, Vec<v1::NodeStatus>), Failure>,
    is_offline: bool,
) -> Result<Outcome, Failure> {
    let was_idle = state(folder, callers)?.step == Retire;
    folder.authorities.rotate(callers, step).map_err(anyhow::Error::from)?;
    if was_idle && step == Retire {
        let summary =
            "unchanged: the folder has no old authority to retire. A rotation begins with `add`"
                .to_owned();
        return Ok(Outcome { summary, next: String::new(), is_finished: false });
    }
    let unconfirmed = match &asked {
        Err(failure) => Some(failure.to_string()),
        Ok(_) if step == Add => None,
        Ok((target, members)) => {
            let is_confirmed = checks::require_accepted(folder, (callers, step), members).await?;
            if (callers, step) == (Clients, Retire) {
                checks::require_clients_renewed(folder, target).await?;
            }
            (!is_confirmed).then(|| "no member answers".to_owned())
        }
    };
    match unconfirmed {
        Some(cause) if is_offline || step == Add => {
            print_notice(
                Code::Incomplete,
                &format!("the nodes were not asked whether they can take this step: {cause}"),
            );
        }
        Some(cause) => {
            return Err(refusal(&format!(
                "no node has confirmed the previous step: {cause}. If this machine can't reach the nodes, check each with \
                 `leasehold status`, and add --offline"
            )));
        }
        None => {}
    }
    let command = |step: &str| {
        let clients = if callers == Clients { " --clients" } else { "" };
        format!("`leasehold certs rotate {step}{clients}{}`", folder_option("--dir", &folder.path))
    };
    let then = match (callers, step) {
        (_, Add) => format!("Then run {}", command("switch")),
        (Nodes, Switch) => format!("A minute later, run {}", command("retire")),
        (Clients, Switch) => format!(
            "Renew each certificate in `leasehold certs list`, and then run {}",
            command("retire")
        ),
        (_, Retire) => "The old secret is worthless then".to_owned(),
    };
    let ca = AuthorityFiles::in_folder(&folder.path).ca;
    let for_clients = if step == Switch {
        String::new()
    } else {
        format!(", and {} to each engine, person and Prometheus", ca.display())
    };
    Ok(Outcome {
        summary: format!("Step `{}`:", step.as_str()),
        next: format!(
            "{}{for_clients}. No node needs a restart. {then}.\n",
            where_secret_goes(folder)
        ),
        is_finished: false,
    })
}

fn state(folder: &Folder, callers: Callers) -> anyhow::Result<RotationState> {
    folder.authorities.rotation_state(callers).context("the secret has no authority")
}

fn where_secret_goes(folder: &Folder) -> String {
    let secret = AuthorityFiles::in_folder(&folder.path).secret;
    let playbook = if folder.has_hosts() { ", as install.yml does" } else { "" };
    format!("Copy {} to each node{playbook}", secret.display())
}
