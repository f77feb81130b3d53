//! `leasehold backup`: saves a backup from a running node, checks one, and restores one into an
//! empty data directory. Only `save` needs a node.

use std::io::IsTerminal as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use leasehold_display::{format_duration, format_time, ms_since};
use leasehold_server::backups;
use leasehold_server::config::NodeConfig;
use leasehold_server::recovery::frees_unlimited;
use leasehold_server::{Backup, check_restore, restore_backup};
use leasehold_types::names::{ClusterId, ShortText};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::members::node_name;
use super::print::{Code, Effect, print_notice, print_risks, write_stdout};
use super::recover::{LongestCheckout, rebuild_statement, require_confirmation};
use super::strangers::OtherMachines;
use super::{Failure, Output};

#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// Saves a backup of the cluster while it runs. The file contains keys, so protect it.
    Save(SaveOptions),
    /// Checks that a backup can be restored, and shows what it has.
    Verify(VerifyOptions),
    /// Restores a backup into a node's empty data directory. Run it on the node's machine, as the
    /// node's user, while the node is stopped.
    Restore(RestoreOptions),
}

#[derive(Debug, Args)]
pub(super) struct SaveOptions {
    /// The file to write, or `-` for standard output. An earlier backup of the same cluster is replaced.
    /// One of another cluster, or from before a recovery, is kept under another name.
    file: PathBuf,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct VerifyOptions {
    /// The backup, or `-` for standard input.
    file: PathBuf,
    /// Also checks that it is a backup of the cluster with this id.
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<ClusterId>,
}

#[derive(Debug, Args)]
pub(super) struct RestoreOptions {
    /// The backup, or `-` for standard input.
    file: PathBuf,
    /// The configuration (TOML) of the node that the cluster continues with.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The cluster's id. It confirms the statement that the command prints without this option.
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<ClusterId>,
    /// Confirms that no earlier data directory of the cluster will ever run again. This is needed if a
    /// set has an unlimited autonomy.
    #[arg(long, conflicts_with = "rehearsal")]
    gone: bool,
    #[command(flatten)]
    longest_checkout: LongestCheckout,
    #[command(flatten)]
    other_machines: OtherMachines,
    /// Rehearses a restore while the cluster still runs elsewhere. The copy never reports to the
    /// vendor. Keep your engines away from it, because it grants the same units as the original.
    #[arg(long)]
    rehearsal: bool,
    /// Restores this file, although a backup in the same folder has a later state, or the node's secret is older.
    #[arg(long)]
    force: bool,
    /// Makes all checks, and restores nothing.
    #[arg(long)]
    dry_run: bool,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: ShortText,
}

#[derive(Debug, Serialize)]
struct BackupSummary {
    file: PathBuf,
    cluster: String,
    saved_by_node: u64,
    saved_unix_ms: i64,
    /// The time of the last heartbeat in the backup. A restore forgets what came later.
    state_unix_ms: i64,
    log_index: u64,
    format_level: u32,
    entitlement_serial: Option<u64>,
}

pub(super) async fn run(command: BackupCommand, output: Output) -> Result<(), Failure> {
    match command {
        BackupCommand::Save(options) => save(&options, output).await,
        BackupCommand::Verify(VerifyOptions { file, cluster }) => {
            let backup = read_backup(&file, cluster)?;
            output.print(&BackupSummary::new(&file, &backup), |summary| summary.text("is intact"))
        }
        BackupCommand::Restore(options) => Box::pin(restore(options, output)).await,
    }
}

async fn save(
    SaveOptions { file, connection }: &SaveOptions,
    output: Output,
) -> Result<(), Failure> {
    if file == Path::new("-") && std::io::stdout().is_terminal() {
        return Err(Failure::usage("a backup is no text: pipe it into a program, or name a file"));
    }
    let target = connection.target().await?;
    let saved = target.call(target.recovery().save_backup(v1::SaveBackupRequest {})).await?;
    let backup = Backup::from_bytes(&saved.backup)
        .map_err(|invalid| Failure::failed(format!("the node's backup {invalid}")))?;
    let kept = backups::write_backup(file, &backup, &saved.backup).map_err(anyhow::Error::from)?;
    if let Some(kept) = kept {
        let [file, kept] = [file.display(), kept.display()];
        print_notice(
            Code::Note,
            &format!(
                "{file} was a backup of another cluster, or from before a recovery, and is kept as {kept}"
            ),
        );
    }
    print_risks(&saved.warnings);
    if let Err(failure) =
        target.call(target.recovery().confirm_backup(v1::ConfirmBackupRequest {})).await
    {
        print_notice(
            Code::Incomplete,
            &format!("`leasehold status` won't show this backup: {failure}"),
        );
    }
    output
        .print_beside(file, &BackupSummary::new(file, &backup), |summary| summary.text("is saved"))
}

async fn restore(options: RestoreOptions, output: Output) -> Result<(), Failure> {
    let RestoreOptions { file, config, confirm, gone, longest_checkout, rehearsal, reason, .. } =
        options;
    let backup = read_backup(&file, confirm)?;
    let config = NodeConfig::load(&config).map_err(anyhow::Error::from)?;
    require_owner(&config.node.data_dir)?;
    if !rehearsal {
        if !options.force {
            require_latest(&file, &backup)?;
            if leasehold_server::has_older_secret(&backup, &config).map_err(anyhow::Error::from)? {
                return Err(Failure::failed(
                    "nothing was restored, because this node's secret is from before a rotation: install it from \
                     the newest folder `cluster`. If that is lost, add --force, and rotate again",
                ));
            }
        }
        let unanswered = check_restore(&backup, &config).await.context("nothing was restored")?;
        options.other_machines.require_no_stranger(unanswered).await?;
    }
    let summary = BackupSummary::new(&file, &backup);
    let wait = format_duration(backup.ledger.rebuild_wait_ms(longest_checkout.ms()));
    let needs_gone = frees_unlimited(&backup);
    let is_confirmed = confirm.is_some() && (gone || !needs_gone);
    if options.dry_run || (!is_confirmed && !rehearsal) {
        if output == Output::Table {
            write_stdout(&format!(
                "{}\n{}\nThe node grants nothing for {wait} after its start.\n\
                 Not checked: whether its secret and revocations have the changes since this backup.\n",
                summary.text("is intact"),
                rebuild_statement(longest_checkout.ms(), summary.state_unix_ms, needs_gone),
            ))?;
        }
        if options.dry_run {
            return output.print_change(Effect::new(true, true), &summary, |_| {
                super::preview::DRY_RUN_LINE.to_owned()
            });
        }
        let gone = if needs_gone { "--gone " } else { "" };
        return Err(require_confirmation(&format!("{gone}--confirm {}", summary.cluster)));
    }
    leasehold_server::create_files_for_owner_only();
    restore_backup(backup, &config, longest_checkout.ms(), rehearsal, reason)
        .await
        .with_context(|| format!("nothing was restored into {}", config.node.data_dir.display()))?;
    let (result, next) = if rehearsal {
        ("is restored as a rehearsal", "Keep engines away from it")
    } else {
        ("is restored", "Other nodes join it under new ids")
    };
    output.print_change(Effect::CHANGED, &summary, |summary| {
        format!(
            "{}Start node {}. It grants licenses {wait} later. {next}.\n",
            summary.text(result),
            config.node.id()
        )
    })
}

/// The names of the hourly backups repeat each day, so the last in a list is rarely the latest.
fn require_latest(file: &Path, backup: &Backup) -> Result<(), Failure> {
    let Some((later_file, later)) = backups::find_later_backup(file, backup) else { return Ok(()) };
    Err(Failure::failed(format!(
        "nothing was restored, because {} has a later state: of {}, and not of {}. Restore that file, or add --force \
         to forget the changes and revocations in between",
        later_file.display(),
        format_time(later.ledger.wall_ms()),
        format_time(backup.ledger.wall_ms()),
    )))
}

/// The node could not read files that another user, such as root, has made in its directory.
fn require_owner(data_dir: &Path) -> Result<(), Failure> {
    let user = rustix::process::geteuid().as_raw();
    match data_dir.metadata() {
        Ok(directory) if directory.uid() != user => Err(Failure::failed(format!(
            "{} belongs to another user: run this as the node's user, such as with `sudo -u leasehold`",
            data_dir.display()
        ))),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn read_backup(file: &Path, cluster: Option<ClusterId>) -> Result<Backup, Failure> {
    let path = file.display();
    let backup = backups::read_backup(file).map_err(anyhow::Error::from)?;
    let found = backup.header.cluster;
    match cluster {
        Some(expected) if expected != found => Err(Failure::failed(format!(
            "{path} is a backup of another cluster: of {found}, and not of {expected}"
        ))),
        Some(_) | None => Ok(backup),
    }
}

impl BackupSummary {
    fn new(file: &Path, Backup { header, ledger, .. }: &Backup) -> Self {
        Self {
            file: file.to_owned(),
            cluster: header.cluster.to_string(),
            saved_by_node: header.node.0,
            saved_unix_ms: header.saved_unix_ms,
            state_unix_ms: ledger.wall_ms(),
            log_index: header.index,
            format_level: header.level.0,
            entitlement_serial: ledger.entitlement_serial(),
        }
    }

    fn text(&self, result: &str) -> String {
        let entitlement =
            self.entitlement_serial.map_or("none".to_owned(), |serial| serial.to_string());
        format!(
            "{} {result}: cluster {}, entitlement {entitlement}, format level {}\n\
             It has the state of {} ({} ago), from node {}.\n",
            self.file.display(),
            self.cluster,
            self.format_level,
            format_time(self.state_unix_ms),
            format_duration(ms_since(self.state_unix_ms)),
            node_name(self.saved_by_node),
        )
    }
}
