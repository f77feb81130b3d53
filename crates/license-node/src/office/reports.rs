//! `license-node cluster | export | exchange | usage | silent`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use leasehold_types::limits::SEALED_REPORT_BYTES_MAX;
use leasehold_types::names::{ClusterId, Series};
use serde_json::Value;

use super::{LicenseNodeDir, Listing};
use crate::service::exchange::ReportHandler;
use crate::service::silence;
use crate::service::vault::Vault;
use crate::store::clusters::{self, ClusterFlag, ClusterUsageRow};
use crate::store::{VendorDatabase, WriteTransaction, sales, series, unknown_clusters};
use crate::{file, keys};

/// A cluster is silent if it has not reported for seven days, as promised to customers.
pub(crate) const SILENT_AFTER_S: i64 = 7 * 86_400;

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
            anyhow::ensure!(
                series::set_billed(&mut transaction, *cluster, *series, *undo).await?,
                "cluster {cluster} has no series {series}: see `license-node cluster series {cluster}`"
            );
            transaction.commit().await?;
            writeln!(out, "series {series} is {}billed", if *undo { "" } else { "not " })?;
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
    let heads = &[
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
    let mut listing = Listing::new(heads);
    for cluster in clusters::list(&mut transaction).await? {
        let installation = sales::installation(&mut transaction, cluster.installation).await?;
        let flags = clusters::flags(&mut transaction, cluster.id).await?;
        let at = Timestamp::from_second(cluster.last_contact_at)?.to_string();
        listing.add_row([
            cluster.id.to_string().into(),
            installation.id.into(),
            installation.customer.into(),
            at.into(),
            cluster.last_via.into(),
            cluster.reported_serial.into(),
            cluster.versions.into(),
            if cluster.is_retired { "retired" } else { "enrolled" }.into(),
            flags.join(", ").into(),
        ]);
    }
    // Ends the transaction first, because a slow reader of this output must not block
    // clusters' reports.
    drop(transaction);
    listing.write(options.json, out)
}

async fn list_series(
    mut transaction: WriteTransaction,
    cluster: ClusterId,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let heads = &["series", "last_report", "billed", "recognitions", "syntheses", "cpa_results"];
    let mut listing = Listing::new(heads);
    for it in series::list_totals(&mut transaction, cluster).await? {
        let last = Timestamp::from_second(it.last_at)?.to_string();
        listing.add_row([
            it.id.into(),
            if it.last_at == 0 { "" } else { last.as_str() }.into(),
            if it.is_billed { "yes" } else { "no" }.into(),
            it.recognitions.into(),
            it.syntheses.into(),
            it.cpa_results.into(),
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
    for stranger in unknown_clusters::list(&mut transaction).await? {
        let [first, last] = [stranger.first_at, stranger.last_at].map(Timestamp::from_second);
        listing.add_row([
            stranger.id.to_string().into(),
            stranger.serial.into(),
            first?.to_string().into(),
            last?.to_string().into(),
        ]);
    }
    drop(transaction);
    listing.write(options.json, out)
}

/// Enrolls an unknown cluster, which replaces the installation's former one.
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
    if let Some(before) = sales::assign_cluster(transaction, &installation, cluster).await? {
        clusters::retire(transaction, before).await?;
        writeln!(out, "cluster {before} is retired")?;
    }
    Ok(())
}

/// Clears a cluster's flags, after a person has made sure that the database has all orders.
async fn reconcile(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let known = clusters::find(transaction, cluster).await?;
    let known = known.with_context(|| format!("cluster {cluster} is not known"))?;
    let installation = sales::installation(transaction, known.installation).await?;
    let flags = clusters::flags(transaction, known.id).await?;
    if flags.iter().any(|flag| flag == ClusterFlag::DatabaseRolledBack.as_str()) {
        // The database was restored to an earlier state, so two different entitlements may have the
        // same serial. The next serial must be higher than any that was used.
        let serial = known.reported_serial.max(installation.serial) + 1;
        let issued = sales::entitlement(transaction, &installation, known.id).await?;
        anyhow::ensure!(
            !issued.sets.is_empty(),
            "installation {} has no sets, and the cluster would lose its own: enter the orders",
            installation.id
        );
        sales::set_serial(transaction, installation.id, serial).await?;
        sales::clear_lost_serials(transaction, installation.id).await?;
        writeln!(out, "the cluster's next reply has entitlement {serial}, with the orders here")?;
    }
    clusters::clear_flags(transaction, known.id).await?;
    Ok(())
}

pub(super) async fn export_entitlement(
    (folder, store): (&LicenseNodeDir, &VendorDatabase),
    options: &ExportOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    let installation = sales::installation(&mut transaction, options.installation).await?;
    let cluster = installation.cluster.with_context(|| {
        format!("no cluster runs installation {} yet: an entitlement names one", installation.id)
    })?;
    let entitlement = sales::entitlement(&mut transaction, &installation, cluster).await?;
    // Ends the transaction first, because a disk that hangs must not block clusters' reports.
    transaction.rollback().await?;
    let envelope = Vault::load(&folder.keys_path())?.sign_entitlement(&entitlement)?;
    file::replace_envelope(&options.out, envelope.as_bytes())?;
    writeln!(out, "entitlement {} in {}", entitlement.serial, options.out.display())?;
    Ok(())
}

pub(super) async fn answer_report_file(
    (folder, store): (&LicenseNodeDir, &VendorDatabase),
    options: &ExchangeOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let (store, vault) = (store.clone(), Vault::load(&folder.keys_path())?);
    let exchange =
        ReportHandler { store, vault, accepts_test_clusters: options.accept_test_clusters };
    let input = options.input.display();
    let sealed = file::read(&options.input, SEALED_REPORT_BYTES_MAX)?;
    let answered = exchange.handle_report(&sealed, "file", keys::random_bytes()?).await;
    let answered = answered.with_context(|| input.to_string())?;
    file::replace(&options.out, &answered.sealed)?;
    writeln!(out, "{}: bring {} to the cluster", answered.outcome, options.out.display())?;
    Ok(())
}

pub(super) async fn list_usage(
    store: &VendorDatabase,
    options: &UsageOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    if options.backup_sets {
        let mut listing =
            Listing::new(&["cluster", "set", "activations", "drills", "active_seconds"]);
        for (cluster, used) in clusters::backup_use(&mut transaction).await? {
            listing.add_row([
                cluster.to_string().into(),
                used.set.to_string().into(),
                used.activations.into(),
                used.drills.into(),
                used.active_seconds.into(),
            ]);
        }
        drop(transaction);
        return listing.write(options.json, out);
    }
    let heads: &[_] = match options.by_day {
        true => &["cluster", "day", "feature", "kind", "recognitions", "syntheses", "cpa_results"],
        false => &["cluster", "feature", "kind", "recognitions", "syntheses", "cpa_results"],
    };
    let mut listing = Listing::new(heads);
    for ClusterUsageRow { cluster, day, row } in
        clusters::usage(&mut transaction, options.by_day).await?
    {
        let cluster: Value = cluster.to_string().into();
        let (feature, kind) = (row.feature.to_string().into(), row.kind.to_string().into());
        let [recognitions, syntheses, cpa_results] =
            [row.recognitions, row.syntheses, row.cpa_results].map(Value::from);
        match options.by_day {
            true => {
                let day = day.into();
                listing.add_row([
                    cluster,
                    day,
                    feature,
                    kind,
                    recognitions,
                    syntheses,
                    cpa_results,
                ]);
            }
            false => {
                listing.add_row([cluster, feature, kind, recognitions, syntheses, cpa_results]);
            }
        }
    }
    drop(transaction);
    listing.write(options.json, out)
}

pub(super) async fn list_silent(
    store: &VendorDatabase,
    options: &ListOptions,
    out: &mut impl Write,
) -> anyhow::Result<bool> {
    let silent = silence::find_silent_clusters(store, SILENT_AFTER_S).await?;
    let heads = &["cluster", "customer", "contact", "silent_days", "left_days", "versions", "via"];
    let (mut listing, has_some) = (Listing::new(heads), !silent.is_empty());
    for it in silent {
        listing.add_row([
            it.cluster.id.to_string().into(),
            it.installation.customer.into(),
            it.installation.contact.into(),
            it.silent_days.into(),
            it.remaining_days.into(),
            it.cluster.versions.into(),
            it.cluster.last_via.into(),
        ]);
    }
    listing.write(options.json, out)?;
    Ok(has_some)
}
