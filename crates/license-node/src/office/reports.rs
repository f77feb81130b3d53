//! The commands of the vendor's CLI that deal with customers' clusters and their usage reports:
//! `license-node cluster | export | exchange | usage | silent`.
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
use jiff::Timestamp;
use leasehold_types::limits::SEALED_REPORT_BYTES_MAX;
use leasehold_types::names::{ClusterId, Series};
use serde_json::Value;

use super::{LicenseNodeDir, Listing, OfficeOutcome};
use crate::service::exchange::ReportHandler;
use crate::service::silence;
use crate::service::vault::Vault;
use crate::store::clusters::{self, ClusterFlag, ClusterUsageRow};
use crate::store::{DAY_S, VendorDatabase, WriteTransaction, sales, series, unknown_clusters};
use crate::{file, keys};

/// A cluster is silent if it has not reported for seven days, as promised to customers.
pub(crate) const SILENT_AFTER_S: i64 = 7 * DAY_S;

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Lists the clusters, with flags for what a person must look at.
    List(ListOptions),
    /// Prints all reports of a cluster, one JSON document a line. Activation codes are left out.
    Reports {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
    },
    /// Tells a cluster, in the reply to its next report, that another cluster has replaced it. Its
    /// reports no longer count as contact, so it grants nothing new after 60 days or more.
    Retire {
        /// The cluster's id, as `license-node cluster list` shows it.
        cluster: ClusterId,
    },
    /// Lists clusters that report, but are not enrolled here. After a restore, these may be
    /// customers' clusters that have enrolled since the backup.
    Unknown(ListOptions),
    /// Enrolls an unknown cluster for an installation, without an activation code. Make sure that it
    /// is the customer's: `leasehold status` shows the id there. A former cluster of the installation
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
pub(crate) struct ListOptions {
    /// Prints JSON, for scripts.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(crate) struct ExportOptions {
    /// The installation's number, as `license-node installation list` shows it.
    installation: i64,
    /// Where to write the entitlement, for `leasehold entitlement install`.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

#[derive(Args)]
pub(crate) struct UsageOptions {
    /// How often backup sets were needed, and for how long.
    #[arg(long)]
    backup_sets: bool,
    /// What was used on each day, by the customers' calendars. The day is empty if it is not known.
    /// Clusters of version 0.1 don't report it.
    #[arg(long, conflicts_with = "backup_sets")]
    by_day: bool,
    /// Prints JSON, for scripts.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(crate) struct ExchangeOptions {
    /// The report, as `leasehold cloud export` wrote it.
    #[arg(long = "in", value_name = "FILE")]
    input: PathBuf,
    /// Where to write the reply, for `leasehold cloud import`.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Accepts reports of test clusters, whose days are shorter.
    #[arg(long)]
    accept_test_clusters: bool,
}

pub(super) async fn run_cluster_command(
    store: &VendorDatabase,
    command: &ClusterCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    match command {
        ClusterCommand::List(options) => list_clusters(transaction, options, out).await?,
        ClusterCommand::Reports { cluster } => {
            let bodies = clusters::report_bodies(&mut transaction, *cluster).await?;
            drop(transaction);
            for body in bodies {
                out.write_all(&body)?;
                writeln!(out)?;
            }
        }
        ClusterCommand::Retire { cluster } => {
            let is_known = clusters::retire(&mut transaction, *cluster).await?;
            anyhow::ensure!(
                is_known,
                "cluster {cluster} is not known: see `license-node cluster list`"
            );
            transaction.commit().await?;
            writeln!(out, "cluster {cluster} is retired, and learns that with its next report")?;
        }
        ClusterCommand::Unknown(options) => list_unknown(transaction, options, out).await?,
        ClusterCommand::Adopt { cluster, installation } => {
            adopt(&mut transaction, *cluster, *installation, out).await?;
            transaction.commit().await?;
            writeln!(out, "cluster {cluster} is enrolled, and gets a reply to its next report")?;
        }
        ClusterCommand::Series { cluster, options } => {
            list_series(transaction, *cluster, options, out).await?;
        }
        ClusterCommand::Rehearsal { cluster, series, undo } => {
            let is_billed = *undo;
            anyhow::ensure!(
                series::set_billed(&mut transaction, *cluster, *series, is_billed).await?,
                "cluster {cluster} has no series {series}: see `license-node cluster series {cluster}`"
            );
            transaction.commit().await?;
            writeln!(out, "series {series} is {}billed", if is_billed { "" } else { "not " })?;
        }
        ClusterCommand::Reconcile { cluster } => {
            reconcile(&mut transaction, *cluster, out).await?;
            transaction.commit().await?;
            writeln!(out, "cluster {cluster} has no flags")?;
        }
    }
    Ok(())
}

async fn list_clusters(
    mut transaction: WriteTransaction,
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
    ];
    let mut listing = Listing::new(headers);
    for cluster in clusters::list(&mut transaction).await? {
        let installation = sales::installation(&mut transaction, cluster.installation).await?;
        let flags = clusters::flags(&mut transaction, cluster.id).await?;
        let last_contact = Timestamp::from_second(cluster.last_contact_at)?.to_string();
        listing.add_row([
            cluster.id.to_string().into(),
            installation.id.into(),
            installation.customer.into(),
            last_contact.into(),
            cluster.last_via.into(),
            cluster.reported_serial.into(),
            cluster.versions.into(),
            if cluster.is_retired { "retired" } else { "enrolled" }.into(),
            flags.join(", ").into(),
        ]);
    }
    // The transaction holds the database's write lock. End it before printing, so that a slow
    // reader of the output can't keep the server from storing clusters' reports.
    drop(transaction);
    listing.write(options.json, out)
}

async fn list_series(
    mut transaction: WriteTransaction,
    cluster: ClusterId,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    // The last three columns count speech recognitions, syntheses and call progress analyses (CPA).
    let headers = &["series", "last_report", "billed", "recognitions", "syntheses", "cpa_results"];
    let mut listing = Listing::new(headers);
    for totals in series::list_totals(&mut transaction, cluster).await? {
        // `last_at` is 0 if no report of this series has arrived.
        let last_report = Timestamp::from_second(totals.last_at)?.to_string();
        listing.add_row([
            totals.id.into(),
            if totals.last_at == 0 { "" } else { last_report.as_str() }.into(),
            if totals.is_billed { "yes" } else { "no" }.into(),
            totals.recognitions.into(),
            totals.syntheses.into(),
            totals.cpa_results.into(),
        ]);
    }
    drop(transaction);
    listing.write(options.json, out)
}

async fn list_unknown(
    mut transaction: WriteTransaction,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut listing = Listing::new(&["cluster", "serial", "first_report", "last_report"]);
    for unknown in unknown_clusters::list(&mut transaction).await? {
        let first_report = Timestamp::from_second(unknown.first_at)?;
        let last_report = Timestamp::from_second(unknown.last_at)?;
        listing.add_row([
            unknown.id.to_string().into(),
            unknown.serial.into(),
            first_report.to_string().into(),
            last_report.to_string().into(),
        ]);
    }
    drop(transaction);
    listing.write(options.json, out)
}

/// Enrolls an unknown cluster without an activation code, and retires the cluster that the
/// installation had before.
async fn adopt(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    installation: i64,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let installation = sales::installation(transaction, installation).await?;
    anyhow::ensure!(
        unknown_clusters::adopt(transaction, cluster, installation.id).await?,
        "no unknown cluster {cluster} has reported: see `license-node cluster unknown`"
    );
    if let Some(replaced) = sales::assign_cluster(transaction, &installation, cluster).await? {
        clusters::retire(transaction, replaced).await?;
        writeln!(out, "cluster {replaced} is retired")?;
    }
    Ok(())
}

/// Clears a cluster's flags, after the staff has made sure that the database has all orders.
async fn reconcile(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let record = clusters::find(transaction, cluster).await?;
    let record = record.with_context(|| format!("cluster {cluster} is not known"))?;
    let installation = sales::installation(transaction, record.installation).await?;
    let flags = clusters::flags(transaction, record.id).await?;
    if flags.iter().any(|flag| flag == ClusterFlag::DatabaseRolledBack.as_str()) {
        // The database was restored from a backup, so the cluster's entitlement may differ from the
        // stored one, even if their serials are equal. A cluster only installs an entitlement with
        // a higher serial than its own, so the new serial must be above both.
        let serial = record.reported_serial.max(installation.serial) + 1;
        let entitlement = sales::entitlement(transaction, &installation, record.id).await?;
        anyhow::ensure!(
            !entitlement.sets.is_empty(),
            "installation {} has no sets, and the cluster would lose its own: enter the orders",
            installation.id
        );
        sales::set_serial(transaction, installation.id, serial).await?;
        sales::clear_lost_serials(transaction, installation.id).await?;
        writeln!(out, "the cluster's next reply has entitlement {serial}, with the orders here")?;
    }
    clusters::clear_flags(transaction, record.id).await?;
    Ok(())
}

/// `license-node export`: signs the newest entitlement of an installation and writes it to a file.
pub(super) async fn export_entitlement(
    folder: &LicenseNodeDir,
    store: &VendorDatabase,
    options: &ExportOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    let installation = sales::installation(&mut transaction, options.installation).await?;
    let cluster = installation.cluster.with_context(|| {
        format!("no cluster runs installation {} yet: an entitlement names one", installation.id)
    })?;
    let entitlement = sales::entitlement(&mut transaction, &installation, cluster).await?;
    // Release the write lock before the file I/O, so that a disk that hangs can't block the server.
    transaction.rollback().await?;
    let envelope = Vault::load(&folder.keys_path())?.sign_entitlement(&entitlement)?;
    file::replace_envelope(&options.out, envelope.as_bytes())?;
    writeln!(out, "entitlement {} in {}", entitlement.serial, options.out.display())?;
    Ok(())
}

/// `license-node exchange`: handles a report from a file as the server would, and writes the
/// encrypted reply to a file.
pub(super) async fn answer_report_file(
    folder: &LicenseNodeDir,
    store: &VendorDatabase,
    options: &ExchangeOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let report_handler = ReportHandler {
        store: store.clone(),
        vault: Vault::load(&folder.keys_path())?,
        accepts_test_clusters: options.accept_test_clusters,
    };
    let input = options.input.display();
    let sealed_report = file::read(&options.input, SEALED_REPORT_BYTES_MAX)?;
    let via = "file";
    let reply = report_handler.handle_report(&sealed_report, via, keys::random_bytes()?).await;
    let reply = reply.with_context(|| input.to_string())?;
    if !reply.needs_reply {
        writeln!(out, "{}: the cluster has lost its quorum, and needs no reply", reply.outcome)?;
        return Ok(());
    }
    file::replace(&options.out, &reply.sealed_reply)?;
    writeln!(out, "{}: bring {} to the cluster", reply.outcome, options.out.display())?;
    Ok(())
}

/// `license-node usage`: lists the billed usage. With `--backup-sets`, it lists how often each
/// backup set (licenses for the outage of a site) was activated. `drills` are the activations that
/// were exercises.
pub(super) async fn list_usage(
    store: &VendorDatabase,
    options: &UsageOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    if options.backup_sets {
        let mut listing =
            Listing::new(&["cluster", "set", "activations", "drills", "active_seconds"]);
        for (cluster, backup_use) in clusters::backup_use(&mut transaction).await? {
            listing.add_row([
                cluster.to_string().into(),
                backup_use.set.to_string().into(),
                backup_use.activations.into(),
                backup_use.drills.into(),
                backup_use.active_seconds.into(),
            ]);
        }
        drop(transaction);
        return listing.write(options.json, out);
    }
    let headers: &[_] = if options.by_day {
        &["cluster", "day", "feature", "kind", "recognitions", "syntheses", "cpa_results"]
    } else {
        &["cluster", "feature", "kind", "recognitions", "syntheses", "cpa_results"]
    };
    let mut listing = Listing::new(headers);
    let rows = clusters::usage(&mut transaction, options.by_day).await?;
    for ClusterUsageRow { cluster, day, usage } in rows {
        let cluster = Value::from(cluster.to_string());
        let feature = Value::from(usage.feature.to_string());
        let kind = Value::from(usage.kind.to_string());
        let recognitions = Value::from(usage.recognitions);
        let syntheses = Value::from(usage.syntheses);
        let cpa_results = Value::from(usage.cpa_results);
        if options.by_day {
            let day = Value::from(day);
            listing.add_row([cluster, day, feature, kind, recognitions, syntheses, cpa_results]);
        } else {
            listing.add_row([cluster, feature, kind, recognitions, syntheses, cpa_results]);
        }
    }
    drop(transaction);
    listing.write(options.json, out)
}

/// `license-node silent`: lists the clusters that have stopped reporting. `left_days` is the time
/// until such a cluster stops granting licenses, and `via` is how its last report arrived.
pub(super) async fn list_silent(
    store: &VendorDatabase,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<OfficeOutcome> {
    let silent_clusters = silence::find_silent_clusters(store, SILENT_AFTER_S).await?;
    let headers =
        &["cluster", "customer", "contact", "silent_days", "left_days", "versions", "via"];
    let mut listing = Listing::new(headers);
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
            silent_cluster.remaining_days.into(),
            silent_cluster.cluster.versions.into(),
            silent_cluster.cluster.last_via.into(),
        ]);
    }
    listing.write(options.json, out)?;
    Ok(outcome)
}
