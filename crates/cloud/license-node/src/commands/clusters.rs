//! The commands of the vendor's CLI that deal with customers' clusters and their usage reports:
//! `license-node cluster | export | exchange | silent`.
//!
//! They list what clusters have reported, carry entitlements (signed lists of licenses) and replies
//! as files to air-gapped clusters, and repair the records after a restore of the database. A
//! *series* is an unbroken sequence of reports from one cluster. A *flag* marks a problem that the
//! staff must resolve, such as two clusters with the same id. An *installation* is the customer's
//! account for one cluster. Each order for it raises the *serial* number of its entitlement.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use leasehold_office::calendar::timestamp;
use leasehold_office::exchange::ReportHandler;
use leasehold_office::file;
use leasehold_office::operations::Office;
use leasehold_office::operations::clusters::ListedCluster;
use leasehold_office::store::clusters::VIA_FILE;
use leasehold_office::text::join;
use leasehold_office::vault::{ActiveVault, Vault};
use leasehold_types::limits::SEALED_REPORT_BYTES_MAX;
use leasehold_types::names::{ClusterId, Series};

use super::listing::{ListOptions, Listing};
use super::{LicenseNodeDir, OfficeOutcome};

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Lists the clusters, with flags for what a person must look at.
    List(ListOptions),
    /// Prints the stored reports of a cluster, one JSON document a line. Activation codes are left out.
    Reports {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
    },
    /// Tells a cluster, in the reply to its next report, that another cluster has replaced it. Its
    /// reports no longer count as contact, so it grants nothing new from 60 days or more after its last contact.
    Retire {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
    },
    /// Lists clusters that report, but are not enrolled here. After a restore, these may be
    /// customers' clusters that have enrolled since the backup.
    Unknown(ListOptions),
    /// Enrolls an unknown cluster for an installation, without an activation code. Make sure that it
    /// is the customer's: `leasehold status --details` shows the id there. A former cluster of the installation
    /// is retired.
    Adopt {
        /// The cluster's id, as `license-node cluster unknown` shows it.
        cluster: ClusterId,
        /// The installation's number, as `license-node installation list` shows it.
        #[arg(long, value_name = "NUMBER")]
        installation: i64,
    },
    /// Lists the series of a cluster with their counts. A copy of the cluster that also reports has
    /// a series of its own.
    Series {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
        #[command(flatten)]
        options: ListOptions,
    },
    /// Leaves a series out of the bill, because it is from a copy that the customer ran as a rehearsal.
    Rehearsal {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
        /// The series, as `license-node cluster series` shows it.
        series: Series,
        /// Bills the series again.
        #[arg(long)]
        undo: bool,
    },
    /// Clears a cluster's flags, once you have solved the problem. If this database was restored
    /// from a backup, first enter the orders that it lacks: the cluster gets what is ordered here.
    Reconcile {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
    },
}

#[derive(Args)]
pub(crate) struct ExportOptions {
    /// The installation's number, as `license-node installation list` shows it.
    installation: i64,
    /// Where to write the entitlement, for `leasehold entitlement install`.
    #[arg(long, value_name = "FILE")]
    pub(super) out: PathBuf,
}

#[derive(Args)]
pub(crate) struct ExchangeOptions {
    /// The report, as `leasehold cloud export` wrote it.
    #[arg(long = "in", value_name = "FILE")]
    input: PathBuf,
    /// Where to write the reply, for `leasehold cloud import`.
    #[arg(long, value_name = "FILE")]
    pub(super) out: PathBuf,
    /// Accepts reports of test clusters, whose days are shorter.
    #[arg(long)]
    accept_test_clusters: bool,
}

pub(super) async fn run_cluster_command(
    office: &Office,
    command: &ClusterCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    match command {
        ClusterCommand::List(options) => list_clusters(office, options, out).await?,
        ClusterCommand::Reports { cluster } => {
            let print = |body: &[u8]| Ok(out.write_all(&[body, b"\n"].concat())?);
            office.for_each_report(*cluster, print).await?;
        }
        ClusterCommand::Retire { cluster } => {
            office.retire(*cluster).await?;
            writeln!(out, "cluster {cluster} is retired, and learns that with its next report")?;
        }
        ClusterCommand::Unknown(options) => list_unknown(office, options, out).await?,
        ClusterCommand::Adopt { cluster, installation } => {
            if let Some(replaced) = office.adopt(*cluster, *installation).await? {
                writeln!(out, "cluster {replaced} is retired")?;
            }
            writeln!(out, "cluster {cluster} is enrolled, and gets a reply to its next report")?;
        }
        ClusterCommand::Series { cluster, options } => {
            list_series(office, *cluster, options, out).await?
        }
        ClusterCommand::Rehearsal { cluster, series, undo: is_billed } => {
            office.set_billed(*cluster, *series, *is_billed).await?;
            writeln!(out, "series {series} is {}billed", if *is_billed { "" } else { "not " })?;
        }
        ClusterCommand::Reconcile { cluster } => {
            if let Some(serial) = office.reconcile(*cluster).await? {
                writeln!(
                    out,
                    "the cluster's next reply has entitlement {serial}, with the orders here"
                )?;
            }
            writeln!(out, "cluster {cluster} has no flags")?;
        }
    }
    Ok(())
}

async fn list_clusters(
    office: &Office,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let headers = &[
        "cluster",
        "installation",
        "customer",
        "last_contact",
        "via",
        "serial",
        "versions",
        "state",
        "flags",
        "engine_versions",
    ];
    let mut listing = Listing::new(headers, options.json, out);
    for ListedCluster { cluster, installation, flags } in office.clusters().await? {
        let last_contact = timestamp(cluster.last_contact_at).to_string();
        listing.add_row([
            cluster.id.to_string().into(),
            installation.id.into(),
            installation.customer.into(),
            last_contact.into(),
            cluster.last_via.into(),
            cluster.reported_serial.into(),
            cluster.versions.into(),
            if cluster.is_retired { "retired" } else { "enrolled" }.into(),
            join(flags.iter().map(|flag| flag.as_str())).into(),
            cluster.engine_versions.into(),
        ])?;
    }
    listing.finish()
}

async fn list_series(
    office: &Office,
    cluster: ClusterId,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    // The last three columns count speech recognitions, syntheses and call progress analyses (CPA).
    let headers = &["series", "last_report", "billed", "recognitions", "syntheses", "cpa_results"];
    let mut listing = Listing::new(headers, options.json, out);
    for totals in office.series(cluster).await? {
        // `last_at` is 0 if no report of this series has arrived.
        let last_report = timestamp(totals.last_at).to_string();
        listing.add_row([
            totals.id.into(),
            if totals.last_at == 0 { "" } else { last_report.as_str() }.into(),
            if totals.is_billed { "yes" } else { "no" }.into(),
            totals.recognitions.into(),
            totals.syntheses.into(),
            totals.cpa_results.into(),
        ])?;
    }
    listing.finish()
}

async fn list_unknown(
    office: &Office,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut listing =
        Listing::new(&["cluster", "serial", "first_report", "last_report"], options.json, out);
    for unknown in office.unknown_clusters().await? {
        let first_report = timestamp(unknown.first_at);
        let last_report = timestamp(unknown.last_at);
        listing.add_row([
            unknown.id.to_string().into(),
            unknown.serial.into(),
            first_report.to_string().into(),
            last_report.to_string().into(),
        ])?;
    }
    listing.finish()
}

/// `license-node export`: signs the newest entitlement of an installation and writes it to a file.
pub(super) async fn export_entitlement(
    folder: &LicenseNodeDir,
    office: &Office,
    options: &ExportOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    // The export is recorded before its file is written.
    file::check_envelope_path(&options.out)?;
    let vault = Vault::open(&folder.keys_path(), &office.store).await?;
    let entitlement = office.export_entitlement(options.installation).await?;
    let envelope = vault.sign_entitlement(&entitlement)?;
    file::replace_envelope(&options.out, envelope.as_bytes())?;
    writeln!(out, "entitlement {} in {}", entitlement.serial, options.out.display())?;
    Ok(())
}

/// `license-node exchange`: handles a report from a file as the server would, and writes the
/// encrypted reply to a file.
pub(super) async fn answer_report_file(
    folder: &LicenseNodeDir,
    office: &Office,
    options: &ExchangeOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    file::check_reply_path(&options.out)?;
    let report_handler = ReportHandler {
        store: office.store.clone(),
        vault: ActiveVault::open(folder.keys_path(), &office.store).await?,
        accepts_test_clusters: options.accept_test_clusters,
    };
    let input = options.input.display();
    let sealed_report = file::read(&options.input, SEALED_REPORT_BYTES_MAX)?;
    let reply = report_handler.handle_report(&sealed_report, VIA_FILE, &office.actor).await;
    let reply = reply.with_context(|| input.to_string())?;
    if !reply.needs_reply {
        writeln!(out, "{}: the cluster has lost its quorum, and needs no reply", reply.outcome)?;
        return Ok(());
    }
    file::write_output(&options.out, &reply.sealed_reply)?;
    writeln!(out, "{}: bring {} to the cluster", reply.outcome, options.out.display())?;
    if reply.outcome == "repeated"
        && let Some(warning) = office.reply_warning(reply.cluster).await?
    {
        writeln!(out, "{warning}")?;
    }
    Ok(())
}

/// `license-node silent`: lists the clusters that have stopped reporting. `left_days` is the time
/// until such a cluster stops granting licenses, and `via` is how its last report arrived.
pub(super) async fn list_silent(
    office: &Office,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<OfficeOutcome> {
    let silent_clusters = office.silent_clusters().await?;
    let headers =
        &["cluster", "customer", "contact", "silent_days", "left_days", "versions", "via"];
    let mut listing = Listing::new(headers, options.json, out);
    let outcome = if silent_clusters.is_empty() {
        OfficeOutcome::Done
    } else {
        OfficeOutcome::SilentClustersFound
    };
    for silent_cluster in silent_clusters {
        listing.add_row([
            silent_cluster.cluster.id.to_string().into(),
            silent_cluster.installation.customer.into(),
            silent_cluster.installation.contact.into(),
            silent_cluster.silent_days.into(),
            silent_cluster.left_days.into(),
            silent_cluster.cluster.versions.into(),
            silent_cluster.cluster.last_via.into(),
        ])?;
    }
    listing.finish()?;
    Ok(outcome)
}
