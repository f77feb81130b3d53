//! `leasehold serve`: the main function of a node's process. It loads the configuration, starts the
//! log, installs the signal handlers, and runs the node until it stops.
//!
//! The recovery flags (`--moved`, `--restored`, `--skip-entry`) are passed on to [`Node::start`].

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use clap::Args;
use leasehold_display::format_list;
use leasehold_host::LogQueue;
use leasehold_server::config::{NodeConfig, Setting};
use leasehold_server::{
    Certificates, EntrySkip, Node, Observations, RunError, StartOptions, StatedOrigin, Telemetry,
    check_ownership, serve_as_removed, set_aside_removed_node,
};
use leasehold_types::names::ShortText;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;

use super::log::start_log;
use super::print::{Code, print_notice};
use super::serve_dev::{DevelopmentOptions, DevelopmentSetup};
use super::{Failure, Output};

/// SIGTERM and SIGINT stop the node in order. SIGHUP makes the node read its certificates again.
#[derive(Debug, Args)]
pub(super) struct ServeOptions {
    /// The node's configuration (TOML); deploy/node.example.toml explains every key. It is required
    /// unless you give `--dev`.
    #[arg(long, value_name = "FILE", conflicts_with = "dev")]
    config: Option<PathBuf>,
    /// The folder for the node's hourly and daily backups. By default, `backups` in its data directory.
    #[arg(long, value_name = "DIR", env = "LEASEHOLD_BACKUP_DIR")]
    backup_dir: Option<PathBuf>,
    /// Confirms that the data directory was moved here for good: the node that used it before never
    /// runs again, and no file was set back to an earlier state. If a copy and its original run at
    /// the same time, both grant the same units. A node whose name and address have both changed needs
    /// this, too.
    #[arg(long)]
    moved: bool,
    /// Confirms that the data directory of a cluster of one node was set back to an earlier state,
    /// for example from a backup. The node then grants nothing for 61 s by default, until every
    /// unit that it granted after that state is free again.
    #[arg(long, conflicts_with = "moved")]
    restored: bool,
    /// With `--restored`: the longest lifetime that checkouts have had since the backup, such as
    /// `2m`. The default is 60s. The node waits for this time, or for `checkout_ttl_ms` in the
    /// backup if that is longer.
    #[arg(long, value_name = "TIME", requires = "restored", value_parser = parse_checkout_lifetime)]
    longest_checkout: Option<u64>,
    /// With `--restored`: rehearses a restore while the original still runs elsewhere. The copy never
    /// reports to the vendor, so its work is not billed. Keep your engines away from it, because it
    /// grants the same units as the original. This applies to the copy for good.
    #[arg(long, requires = "restored")]
    rehearsal: bool,
    /// Skips one entry of the Raft log that makes every node end. The node's own log names the
    /// entry. Stop all nodes, start each with this option, and leave the option in the start
    /// command.
    #[arg(long, value_name = "INDEX:HASH")]
    skip_entry: Option<EntrySkip>,
    /// Keeps this process running after the cluster has removed the node. The node then only
    /// reports that it was removed. Use this option in containers that are restarted whenever they
    /// end. Without this option, the process ends with exit code 4.
    #[arg(long, env = "LEASEHOLD_STAY_IF_REMOVED")]
    stay_if_removed: bool,
    #[command(flatten)]
    development: DevelopmentOptions,
}

pub(super) async fn run(options: &ServeOptions, output: Output) -> Result<(), Failure> {
    leasehold_server::create_files_for_owner_only();
    let (config, development) = match &options.config {
        Some(file) => {
            (NodeConfig { backup_dir: options.backup_dir.clone(), ..prepare_node(file)? }, None)
        }
        None if options.development.dev => {
            let setup = DevelopmentSetup::new(&options.development, output)?;
            (setup.config.clone(), Some(setup))
        }
        None => return Err(Failure::usage("give --config <FILE>, or --dev to try Leasehold")),
    };
    let mut log = LogQueue::start().context("the log can't be started")?;
    // A background thread writes the log. On return, this guard waits for the queued lines.
    let _drain = log.drain_on_drop();
    let writer = log.clone();
    start_log(config.log, move || writer.clone());
    Box::pin(serve(options, config, development.as_ref(), log.clone())).await.map_err(|failure| {
        // The final error also goes through the log queue. If standard error is a pipe that is no
        // longer read, a direct write would block, and the failed node would never exit.
        let _ = log.write_all(format!("leasehold: {failure}\n").as_bytes());
        Failure::silent(failure.exit())
    })
}

/// Loads the configuration. If the data directory is that of a node that has left, it is that of a
/// new node afterward.
fn prepare_node(file: &Path) -> anyhow::Result<NodeConfig> {
    let config = NodeConfig::load(file)?;
    check_ownership(&config.node.data_dir)?;
    let Some(folder) = set_aside_removed_node(&config.node.data_dir)? else { return Ok(config) };
    print_notice(
        Code::Note,
        &format!(
            "this node joins under a new id. The removed node's files are in {}",
            folder.display()
        ),
    );
    // The id came from the files that were moved.
    Ok(NodeConfig::load(file)?)
}

async fn serve(
    options: &ServeOptions,
    config: NodeConfig,
    development: Option<&DevelopmentSetup>,
    log: LogQueue,
) -> Result<(), Failure> {
    if let Some(file) = &options.config {
        log_non_default_settings(file, &config);
    }
    // Signal handlers are installed before the node starts. So a signal that arrives during the
    // start is not lost, and stops the node cleanly right after the start.
    let stop =
        [listen_for_signal(SignalKind::terminate())?, listen_for_signal(SignalKind::interrupt())?];
    // `Node::run` takes the handlers in `stop`. `serve_as_removed` runs after it and needs its own.
    let stop_if_removed =
        [listen_for_signal(SignalKind::terminate())?, listen_for_signal(SignalKind::interrupt())?];
    let hang_up = listen_for_signal(SignalKind::hangup())?;
    let ServeOptions { moved, restored, rehearsal, skip_entry, stay_if_removed, .. } = *options;
    let origin = match (restored, moved) {
        (true, _) => StatedOrigin::Restored {
            longest_checkout_ms: options.longest_checkout,
            is_rehearsal: rehearsal,
        },
        (false, true) => StatedOrigin::Moved,
        (false, false) => StatedOrigin::InPlace,
    };
    let start_options = StartOptions { origin, skip: skip_entry };
    let telemetry = Telemetry::install().map_err(anyhow::Error::from)?.with_log(log.clone());
    let node = match development {
        Some(setup) => setup.start(telemetry).await?,
        None => Node::start(config.clone(), start_options, telemetry)
            .await
            .context("the node can't start")?,
    };
    let file = options.config.clone().map(|file| (file, config.settings()));
    tokio::spawn(reload_on_sighup(hang_up, node.certificates(), file, node.observations()));
    tracing::info!(version = env!("CARGO_PKG_VERSION"), "the node runs");
    match Box::pin(node.run(wait_for_shutdown_signal(stop))).await {
        Ok(()) => {}
        Err(RunError::Removed { reason }) if stay_if_removed => {
            tracing::error!("{reason}. Until then, this process only reports that");
            let serving = Box::pin(serve_as_removed(
                &config,
                &reason,
                wait_for_shutdown_signal(stop_if_removed),
            ));
            serving.await.context("the node was removed, and can't report that")?;
        }
        Err(removed @ RunError::Removed { .. }) => return Err(Failure::expelled(&removed)),
        Err(RunError::Restart) => {
            tracing::info!("the node starts again, for a recovery");
            log.drain();
            let error = anyhow::Error::from(execute_anew());
            return Err(error.context("the node can't start itself again: start it").into());
        }
        Err(error) => {
            return Err(anyhow::Error::from(error).context("the node has failed").into());
        }
    }
    tracing::info!("the node has stopped in order");
    Ok(())
}

/// Replaces this process by a new run of the same command. It keeps its id, so a service manager or
/// a container notices nothing. Returns only if that fails.
fn execute_anew() -> std::io::Error {
    // After an upgrade of the package, the path may name a file that is gone.
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    Command::new(path.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .exec()
}

/// The limit for `--longest-checkout`. A restored node grants nothing for that time, so that all
/// checkouts (grants of license units) from before the restore expire first. A restart can't
/// shorten this wait, so the limit catches typos such as `5d` for `5m`.
///
/// The TTL of a checkout is at most a day. The limit is higher because `cluster timings` recommends
/// a value that also includes clock drift and a safety margin.
const MAX_CHECKOUT_LIFETIME_MS: u64 = 48 * 3_600_000;

pub(super) fn parse_checkout_lifetime(text: &str) -> Result<u64, String> {
    let lifetime_ms = super::timespan::parse(text)?;
    let is_within_limit = lifetime_ms <= MAX_CHECKOUT_LIFETIME_MS;
    is_within_limit.then_some(lifetime_ms).ok_or_else(|| "expected at most 48h".to_owned())
}

/// Logs the settings that differ from the defaults, so that a mistake in the file can be seen.
fn log_non_default_settings(file: &Path, config: &NodeConfig) {
    let settings = config.settings().into_iter().filter(Setting::differs_from_default);
    let changed: Vec<String> = settings.map(|setting| setting.to_string()).collect();
    let changed = if changed.is_empty() { "none".to_owned() } else { changed.join(", ") };
    tracing::info!(file = %file.display(), "settings that differ from the defaults: {changed}");
}

fn listen_for_signal(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("signals can't be listened for")
}

async fn wait_for_shutdown_signal([mut terminate, mut interrupt]: [Signal; 2]) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("a signal stops the node");
}

/// `file`: the node's configuration, and the settings that it had at the start.
async fn reload_on_sighup(
    mut hang_up: Signal,
    certificates: Certificates,
    file: Option<(PathBuf, Vec<Setting>)>,
    observations: Observations,
) {
    while hang_up.recv().await.is_some() {
        tracing::info!("a signal makes the node read its certificates again");
        certificates.reload().await;
        let Some((file, in_force)) = file.clone() else { continue };
        let pending =
            spawn_blocking(move || pending_settings(&file, &in_force)).await.unwrap_or_default();
        if let Some(pending) = &pending {
            tracing::warn!("this node does not run as its configuration says: {pending}");
        }
        observations.update_setup(|setup| {
            setup.pending_settings = pending.as_deref().map(ShortText::from_text_lossy)
        });
    }
}

/// How the file differs from the settings in force. A member does not use `cluster.members`.
fn pending_settings(file: &Path, in_force: &[Setting]) -> Option<String> {
    let written = match NodeConfig::load(file) {
        Ok(config) => config.settings(),
        Err(error) => {
            return Some(format!(
                "it would not start again, because {:#}",
                anyhow::Error::from(error)
            ));
        }
    };
    let added = written.iter().filter(|setting| !in_force.contains(setting));
    let dropped = in_force.iter().filter(|setting| !written.contains(setting));
    let keys = added.chain(dropped).map(|setting| format!("{}.{}", setting.section, setting.key));
    let keys: BTreeSet<String> = keys.filter(|key| key != "cluster.members").collect();
    (!keys.is_empty()).then(|| format!("restart it to use {}", format_list(keys)))
}
