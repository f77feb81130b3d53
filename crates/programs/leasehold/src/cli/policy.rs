//! `leasehold policy`: applies, shows and removes the tenants' policy. The node parses and checks
//! the file, so programs that use the API get the same errors and warnings.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use leasehold_types::limits::POLICY_FILE_BYTES_MAX;
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::evict::SCAN_TIMEOUT;
use super::files::home_path_parser;
use super::policy_effects::PolicyEffectsOutput;
use super::print::{Code, Effect, non_empty, print_notice, print_risks};
use super::{Failure, Output, timespan};

#[derive(Debug, Subcommand)]
pub(super) enum PolicyCommand {
    /// Replaces the whole policy by a file. If the file has a mistake, the old policy stays.
    Apply {
        /// The policy in TOML, or `-` for standard input.
        #[arg(value_parser = home_path_parser(), required_unless_present = "revision")]
        file: Option<PathBuf>,
        /// Applies this earlier revision again, instead of a file.
        #[arg(long, value_name = "NUMBER", conflicts_with = "file")]
        revision: Option<u64>,
        #[command(flatten)]
        options: PolicyChangeOptions,
    },
    /// Prints the policy as a file that you can edit and apply.
    Show {
        /// Prints this earlier revision.
        #[arg(long, value_name = "NUMBER")]
        revision: Option<u64>,
        #[command(flatten)]
        connection: AdminOptions,
    },
    /// Removes the policy, so that all clients share all units. Running calls continue.
    Remove(PolicyChangeOptions),
}

#[derive(Debug, Args)]
pub(super) struct PolicyChangeOptions {
    /// Changes nothing, and shows the difference, and which calls would be denied or evicted.
    #[arg(long)]
    dry_run: bool,
    /// Makes the change even if it takes a tenant, a feature or a cap from a client that uses it.
    #[arg(long)]
    force: bool,
    /// Refuses the change if another revision is in force. Overrides a file's `replaces_revision`.
    #[arg(long, value_name = "NUMBER")]
    if_revision: Option<u64>,
    /// How long to wait until all nodes have confirmed the change: at most 5m.
    #[arg(long = "wait", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = timespan::parse_or_zero)]
    wait_ms: u64,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct PolicyOutput {
    revision: u64,
    unconfirmed_nodes: Vec<u64>,
    warnings: Vec<String>,
    soft_caps: bool,
    tenants: toml::Value,
    toml: String,
}

#[derive(Debug, Serialize)]
struct PolicyChangeOutput {
    revision: u64,
    changes: Vec<ChangedRule>,
    warnings: Vec<String>,
    unconfirmed_nodes: Vec<u64>,
    effects: Option<PolicyEffectsOutput>,
    /// Like `effects`, for a change that was made.
    applied_effects: Option<PolicyEffectsOutput>,
    replaced_revision: Option<u64>,
}

#[derive(Debug, Serialize)]
struct ChangedRule {
    tenant: String,
    key: Option<String>,
    before: Option<String>,
    after: Option<String>,
}

pub(super) async fn run(command: PolicyCommand, output: Output) -> Result<(), Failure> {
    match command {
        PolicyCommand::Apply { file, revision, options } => {
            let request = file.as_deref().map(read_file).transpose()?.unwrap_or_default();
            change(v1::ApplyPolicyRequest { revision, ..request }, options, output).await
        }
        PolicyCommand::Show { revision, connection } => show(revision, &connection, output).await,
        PolicyCommand::Remove(options) => {
            let request = v1::ApplyPolicyRequest { remove: true, ..Default::default() };
            change(request, options, output).await
        }
    }
}

/// Reads at most one byte more than the node accepts.
fn read_file(path: &Path) -> anyhow::Result<v1::ApplyPolicyRequest> {
    let limit = POLICY_FILE_BYTES_MAX as u64 + 1;
    let mut bytes = Vec::new();
    let is_piped = path == Path::new("-");
    let file_name = if is_piped { "standard input".to_owned() } else { path.display().to_string() };
    let result =
        leasehold_host::open_input(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    result.with_context(|| format!("{file_name} can't be read"))?;
    Ok(v1::ApplyPolicyRequest { file: bytes.into(), file_name, ..Default::default() })
}

async fn show(
    wanted: Option<u64>,
    connection: &AdminOptions,
    output: Output,
) -> Result<(), Failure> {
    let target = connection.target().await?;
    let v1::ShowPolicyResponse { revision, toml, unconfirmed_nodes, warnings } = target
        .call(target.policies().show_policy(v1::ShowPolicyRequest { revision: wanted }))
        .await?;
    let mut document: toml::Table = toml.parse().context("the node's policy is not TOML")?;
    let mut tenants = document.remove("tenants").unwrap_or_else(|| toml::Table::new().into());
    if let Some(tenants) = tenants.as_table_mut().filter(|tenants| !tenants.is_empty()) {
        tenants.entry("default").or_insert_with(|| toml::Table::new().into());
    }
    let soft_caps = document.get("soft_caps") == Some(&true.into());
    let shown = PolicyOutput { revision, unconfirmed_nodes, warnings, soft_caps, tenants, toml };
    output.print(&shown, |shown| shown.toml.clone())?;
    print_warnings(&shown.warnings, &shown.unconfirmed_nodes, revision);
    Ok(())
}

async fn change(
    request: v1::ApplyPolicyRequest,
    options: PolicyChangeOptions,
    output: Output,
) -> Result<(), Failure> {
    let PolicyChangeOptions { dry_run, force, if_revision, wait_ms, reason, connection } = options;
    let is_removal = request.remove;
    let request =
        v1::ApplyPolicyRequest { dry_run, force, if_revision, wait_ms, reason, ..request };
    let target = connection.target().await?;
    let timeout = SCAN_TIMEOUT + Duration::from_millis(wait_ms);
    let v1::ApplyPolicyResponse {
        revision,
        changes,
        warnings,
        unconfirmed_nodes,
        effects,
        applied_effects,
        replaced_revision,
    } = target.call_with_timeout(timeout, target.policies().apply_policy(request)).await?;
    let changes = changes.into_iter().map(|change| ChangedRule {
        tenant: change.tenant,
        key: non_empty(change.key),
        before: non_empty(change.before),
        after: non_empty(change.after),
    });
    let result = PolicyChangeOutput {
        revision,
        changes: changes.collect(),
        warnings,
        unconfirmed_nodes,
        effects: effects.map(PolicyEffectsOutput::from_wire),
        applied_effects: applied_effects.map(PolicyEffectsOutput::from_wire),
        replaced_revision,
    };
    output.print_change(Effect::new(!result.changes.is_empty(), dry_run), &result, |result| {
        result.text(is_removal)
    })?;
    if let Some(effects) = &result.effects {
        effects.evicted.warn_if_incomplete();
    }
    print_warnings(&result.warnings, &result.unconfirmed_nodes, revision);
    Ok(())
}

/// Call this after the result is printed, which may fill many screens.
fn print_warnings(warnings: &[String], unconfirmed_nodes: &[u64], revision: u64) {
    print_risks(warnings);
    if !unconfirmed_nodes.is_empty() {
        let nodes = super::members::node_names(unconfirmed_nodes);
        print_notice(
            Code::Incomplete,
            &format!(
                "nodes that have not confirmed revision {revision}: {nodes}. They may follow an \
             earlier policy, so caps can be exceeded. See `leasehold node list`"
            ),
        );
    }
}

impl PolicyChangeOutput {
    fn text(&self, is_removal: bool) -> String {
        let revision = self.revision;
        let state = if is_removal {
            format!("the cluster has no policy (revision {revision})")
        } else {
            format!("policy revision {revision} is in force")
        };
        if self.changes.is_empty() {
            return format!("unchanged: {state}\n");
        }
        let by_tenant = self.changes.chunk_by(|first, second| first.tenant == second.tenant);
        let difference: String = by_tenant.map(tenant_difference).collect();
        let harm = self
            .applied_effects
            .as_ref()
            .map(PolicyEffectsOutput::applied_text)
            .unwrap_or_default();
        let undo = self
            .replaced_revision
            .filter(|revision| *revision > 0 || !harm.is_empty())
            .map(|revision| {
                format!("To go back, run `leasehold policy apply --revision {revision}`\n")
            })
            .unwrap_or_default();
        match &self.effects {
            Some(effects) => format!(
                "{difference}\n{}\nNothing was changed. To make exactly this change, replace \
                 --dry-run by --if-revision {revision}{}\n",
                effects.text(),
                if effects.force_reason.is_some() { " --force" } else { "" }
            ),
            None if self.unconfirmed_nodes.is_empty() => {
                format!("{difference}\n{harm}{state}, and all nodes have confirmed it\n{undo}")
            }
            None => format!("{difference}\n{harm}{state}\n{undo}"),
        }
    }
}

/// The changes of one tenant, in the style of `diff`.
fn tenant_difference(changes: &[ChangedRule]) -> String {
    let kept_tenant =
        changes.first().filter(|first| first.key.is_some() && !first.tenant.is_empty());
    let mut text =
        kept_tenant.map(|first| format!("  [tenants.{}]\n", first.tenant)).unwrap_or_default();
    for change in changes {
        let indent = if change.tenant.is_empty() { "" } else { "  " };
        let key = change.key.as_ref().map(|key| format!("{indent}{key} = ")).unwrap_or_default();
        for (sign, value) in [('-', &change.before), ('+', &change.after)] {
            text.extend(value.as_ref().map(|value| format!("{sign} {key}{value}\n")));
        }
    }
    text
}
