//! `leasehold support-bundle`: one tar archive with the outputs of other commands, from each node that answers.
//!
//! It runs those commands as child processes, so each file is what the command prints. All are reads that
//! a viewer may do. It opens no file of a node, so keys and the data directory can't get into the archive.

mod contents;

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures::future::join_all;
use futures::{StreamExt, stream};
use jiff::Timestamp;
use leasehold_wire::v1;
use tempfile::NamedTempFile;
use tokio::process::Command;

use self::contents::Contents;
use super::admin::AdminOptions;
use super::files::home_path_parser;
use super::members::node_name;
use super::print::Code;
use super::{Failure, Output, status};

/// Each file in a node's folder, and the command that prints it. Each node is asked for all of them,
/// because nodes disagree in a partition.
const COMMANDS: [(&str, &str); 14] = [
    ("status.txt", "status"),
    ("status.json", "status --output json"),
    ("denials.json", "denials --limit 1000 --output json"),
    ("audit.json", "audit --limit 1000 --output json"),
    ("failover.json", "failover status --output json"),
    ("events.json", "events --output json"),
    ("outages.json", "outage list --output json"),
    ("history.json", "history --from 2d --by hour --output json"),
    ("sets.json", "set list --output json"),
    ("policy.json", "policy show --output json"),
    ("timings.json", "cluster timings --output json"),
    ("cloud-status.json", "cloud status --output json"),
    ("cloud-history.json", "cloud history --output json"),
    (DIAGNOSTICS_FILE, "doctor --show --output json"),
];
const DIAGNOSTICS_FILE: &str = "diagnostics.json";
/// Enough that the commands which wait for a silent node wait together, and few enough for a small machine.
const CONCURRENT_COMMANDS: usize = 16;
/// Far above the commands' own timeouts.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
/// About 40 MB. A node at the level `info` logs far less in a day.
const LOG_LINES_MAX: usize = 200_000;

#[derive(Debug, Args)]
pub(super) struct SupportBundleOptions {
    /// The archive to write, which must not exist. Default: `leasehold-support-TIME.tar`.
    #[arg(value_parser = home_path_parser())]
    file: Option<PathBuf>,
    #[command(flatten)]
    connection: AdminOptions,
}

/// A node that has answered.
struct Node {
    address: String,
    /// `None` if only its status has failed.
    status: Option<v1::StatusResponse>,
    settings: Vec<String>,
    metrics: Result<v1::ShowMetricsResponse, Failure>,
}

pub(super) async fn run(options: &SupportBundleOptions, output: Output) -> Result<(), Failure> {
    let now = Timestamp::now();
    let name = now.strftime("leasehold-support-%Y%m%dT%H%M%SZ").to_string();
    let file = options.file.clone().unwrap_or_else(|| format!("{name}.tar").into());
    if file.symlink_metadata().is_ok() {
        return Err(Failure::failed(format!("{} exists: choose another name", file.display())));
    }
    let unwritable = || format!("{} can't be written", file.display());
    let folder = leasehold_host::folder_of(&file);
    if !folder.is_dir() {
        return Err(Failure::failed(format!("{}: its folder does not exist", unwritable())));
    }
    let temporary = NamedTempFile::new_in(folder).with_context(unwritable)?;
    let mut contents = Contents::new(&file);
    let nodes = find_nodes(&options.connection, &mut contents).await?;
    run_commands(&options.connection, &nodes, &mut contents).await?;
    for (folder, node) in &nodes {
        add_settings_and_metrics(folder, node, &mut contents);
    }
    add_log(&mut contents).await;
    contents.nodes = nodes.into_keys().collect();
    if contents.files().next().is_none() {
        let reason =
            "no node answered, and this machine has no node's log: check --admin or --profile";
        return Err(Failure::unreachable(reason));
    }
    write_archive(temporary, &file, &name, now, &contents).with_context(unwritable)?;
    output.print(&contents, |contents| {
        format!("wrote {}\n\n{}", file.display(), contents.describe())
    })?;
    if contents.nodes.is_empty() {
        return Err(Failure::unreachable("no node answered, so the bundle has only a log"));
    }
    Ok(())
}

/// Asks the given addresses and all members side by side. Returns the nodes by the name of their folder.
async fn find_nodes(
    connection: &AdminOptions,
    contents: &mut Contents,
) -> Result<BTreeMap<String, Node>, Failure> {
    let mut addresses = BTreeSet::from_iter(connection.addresses()?);
    let target = connection.target().await?;
    let mut asked_members = BTreeSet::new();
    match target.call(target.client().list_members(v1::ListMembersRequest {})).await {
        Ok(listed) => {
            for member in listed.members.into_iter().filter(|it| !it.admin_address.is_empty()) {
                asked_members.insert(member.node_id);
                addresses.insert(member.admin_address);
            }
        }
        Err(failure) => {
            let advice = "Name all nodes with --admin, and repeat this command";
            contents.add_gap("the list of nodes", &failure.to_string(), advice);
        }
    }
    let answers = join_all(addresses.iter().map(|address| ask_node(connection, address))).await;
    let mut nodes = BTreeMap::new();
    for (address, answer) in addresses.iter().zip(answers) {
        match answer {
            Ok(node) => drop(nodes.insert(node.folder(), node)),
            Err(failure) => {
                let advice = "Run `leasehold support-bundle` on that node's machine";
                contents.add_gap(&format!("the node at {address}"), &failure.to_string(), advice);
            }
        }
    }
    let statuses = || nodes.values().filter_map(|node| node.status.as_ref());
    let members = statuses().flat_map(|status| &status.nodes);
    for member in members.filter(|member| member.lease() != v1::LeaseState::Removed) {
        let has_answered = statuses().any(|status| status.answering_node == member.node_id);
        if !has_answered && !asked_members.contains(&member.node_id) {
            let advice = "If it runs, add its address to --admin, and repeat this command";
            let what = format!("node {}", node_name(member.node_id));
            contents.add_gap(&what, "no status came from this member", advice);
        }
    }
    Ok(nodes)
}

async fn ask_node(connection: &AdminOptions, address: &str) -> Result<Node, Failure> {
    let target = connection.target_at(address).await?;
    let settings =
        target.call(target.dashboard().show_settings(v1::ShowSettingsRequest {})).await?;
    let status = status::fetch(&target).await.ok();
    let metrics = target.call(target.dashboard().show_metrics(v1::ShowMetricsRequest {})).await;
    Ok(Node { address: address.to_owned(), status, settings: settings.settings, metrics })
}

impl Node {
    /// A node that has two addresses gets one folder.
    fn folder(&self) -> String {
        let id = self.status.as_ref().map(|status| status.answering_node);
        safe_name(&format!("node-{}", id.map_or_else(|| self.address.clone(), node_name)))
    }
}

/// A name from another machine must not lead out of the archive's folder.
fn safe_name(name: &str) -> String {
    name.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"-_.".contains(letter), "_")
}

async fn run_commands(
    connection: &AdminOptions,
    nodes: &BTreeMap<String, Node>,
    contents: &mut Contents,
) -> Result<(), Failure> {
    let program = std::env::current_exe().context("this program can't find its own file")?;
    let connection = connection.to_arguments()?;
    let mut runs = Vec::new();
    for (file, line) in COMMANDS {
        for (folder, node) in nodes {
            let mut command = Command::new(&program);
            command.args(line.split(' ')).args(["--admin", &node.address]).args(&connection);
            runs.push(async move { (folder, file, capture(command).await) });
        }
    }
    let mut outputs: Vec<_> =
        stream::iter(runs).buffer_unordered(CONCURRENT_COMMANDS).collect().await;
    // Only the node that was asked keeps a run of the diagnostics.
    if outputs.iter().any(|(_, file, (text, _))| *file == DIAGNOSTICS_FILE && !text.is_empty()) {
        outputs.retain(|(_, file, (text, _))| *file != DIAGNOSTICS_FILE || !text.is_empty());
    }
    for (folder, file, (text, messages)) in outputs {
        let path = format!("{folder}/{file}");
        let advice = match file {
            DIAGNOSTICS_FILE => {
                "Run `leasehold doctor --all` as an operator, and repeat this command"
            }
            _ => "Repeat this command after that is repaired, and send both bundles",
        };
        messages.iter().for_each(|message| contents.add_gap(&path, message, advice));
        contents.add_file(&path, &text);
    }
    Ok(())
}

/// Returns what a program has printed, and its warnings and errors.
async fn capture(mut command: Command) -> (String, Vec<String>) {
    let run = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = match tokio::time::timeout(COMMAND_TIMEOUT, run).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return (String::new(), vec![format!("it can't be run: {error}")]),
        Err(_) => return (String::new(), vec!["it took too long".to_owned()]),
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    let mut messages = Vec::from_iter(stderr.lines().filter_map(describe_gap));
    if messages.is_empty() && output.stdout.is_empty() && !output.status.success() {
        messages.push(format!("it ended with {}", output.status));
    }
    (String::from_utf8_lossy(&output.stdout).into_owned(), messages)
}

/// What a line of standard error says is missing. Commands with `--output json` give it a code.
fn describe_gap(line: &str) -> Option<String> {
    let json = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
    let has_code = |code: Code| json["code"] == serde_json::json!(code);
    if has_code(Code::NoLeader) {
        // The commands' own texts differ by the second, so each would get its own entry.
        return Some("the node has no leader, so what it shows may be stale".to_owned());
    }
    let message = json["message"].as_str().unwrap_or(line);
    (!has_code(Code::CertificateExpires)).then(|| message.to_owned())
}

fn add_settings_and_metrics(folder: &str, node: &Node, contents: &mut Contents) {
    contents.add_file(&format!("{folder}/settings.txt"), &(node.settings.join("\n") + "\n"));
    match &node.metrics {
        Ok(v1::ShowMetricsResponse { metrics, readiness }) => {
            contents.add_file(&format!("{folder}/metrics.prom"), metrics);
            contents.add_file(&format!("{folder}/readiness.txt"), readiness);
        }
        Err(failure) => {
            let advice = "Save that node's /metrics and /readyz?verbose, by default at port 7403";
            contents.add_gap(&format!("{folder}/metrics.prom"), &failure.to_string(), advice);
        }
    }
}

/// Adds the log of this machine's node, which need not run.
async fn add_log(contents: &mut Contents) {
    let mut command = Command::new("journalctl");
    // Without `--reverse`, some versions return the first lines instead of the last ones.
    command.args(["--unit=leasehold", "--since=-1d", "--reverse", "--quiet", "--no-pager"]);
    command.args(["--output=short-iso-precise", &format!("--lines={LOG_LINES_MAX}")]);
    let (log, messages) = capture(command).await;
    let lines = Vec::from_iter(log.lines().rev().map(|line| format!("{line}\n")));
    let host = safe_name(&rustix::system::uname().nodename().to_string_lossy());
    let path = format!("{host}.log");
    contents.add_file(&path, &lines.concat());
    let advice = "Run this command on each node's machine, as a user who may read the journal. For a \
                  container, save the output of `docker logs` or `kubectl logs`";
    if lines.is_empty() {
        let cause = messages.first().map_or("it shows no line of a node here", String::as_str);
        return contents.add_gap("the logs of all nodes", &format!("journalctl: {cause}"), advice);
    }
    contents.add_gap("the logs of other machines", "a node does not send its log", advice);
    if lines.len() >= LOG_LINES_MAX {
        let cause = format!("it has only the last {LOG_LINES_MAX} lines");
        contents.add_gap(&path, &cause, "Save earlier ones with `journalctl -u leasehold`");
    }
}

/// Only the owner can read the archive. It appears complete or not at all, and replaces no file.
fn write_archive(
    temporary: NamedTempFile,
    file: &Path,
    name: &str,
    now: Timestamp,
    contents: &Contents,
) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::new(temporary));
    let readme = format!(
        "Written by leasehold {} at {now:.0}.\n\n{}",
        env!("CARGO_PKG_VERSION"),
        contents.describe()
    );
    for (path, text) in [("README.txt", readme.as_str())].into_iter().chain(contents.files()) {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().cast_unsigned());
        archive.append_data(&mut header, format!("{name}/{path}"), text.as_bytes())?;
    }
    archive.into_inner()?.into_inner()?.persist_noclobber(file)?;
    Ok(())
}
