//! Operations on customers' clusters: lists of what they have reported, and repairs of their records.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use leasehold_types::entitlement::Entitlement;
use leasehold_types::exchange::{BackupUse, PublicKey, ReportedHolder};
use leasehold_types::names::{ClusterId, Series};

use super::Office;
use super::submission::fingerprint;
use crate::calendar::timestamp;
use crate::contracts::issuer::OrderChange;
use crate::event::{Activity, AsText, ClusterFlag};
use crate::notices::silence::{self, SILENT_AFTER_S, Silence};
use crate::paging::{ListPage, PageRequest};
use crate::rejection::RejectionKind::{Conflict, NotFound};
use crate::store::clusters::{self, ClusterFilter, ClusterRecord};
use crate::store::sales::{self, Installation};
use crate::store::series::{self, SeriesTotals};
use crate::store::unknown_clusters::{self, UnknownClusterRecord};
use crate::store::usage::{self, UsageDetail, UsageRow};
use crate::store::{Connection, events, flags, reports, serials};
use crate::text::quoted;

pub struct ListedCluster {
    pub cluster: ClusterRecord,
    pub installation: Installation,
    pub flags: Vec<ClusterFlag>,
}

pub struct ClusterDetails {
    pub cluster: ClusterRecord,
    pub flags: Vec<ClusterFlag>,
    pub backup_sets: Vec<BackupUse>,
    pub holders: Vec<ReportedHolder>,
}

/// Each cluster takes a query. These two limits keep a page of usage well below 100 ms.
const USAGE_PAGE_CLUSTERS_MAX: u16 = 100;
const USAGE_PAGE_ROWS: usize = 1_000;

impl Office {
    pub async fn clusters(&self) -> anyhow::Result<Vec<ListedCluster>> {
        list_clusters(&mut *self.store.read().await?).await
    }

    pub async fn cluster_page(
        &self,
        filter: ClusterFilter,
        page: PageRequest<ClusterId>,
    ) -> anyhow::Result<ListPage<(ClusterRecord, Vec<ClusterFlag>), ClusterId>> {
        let mut snapshot = self.store.read().await?;
        let ListPage { items, next } = clusters::page(&mut snapshot, filter, page).await?;
        let mut flags = flags::by_cluster(&mut snapshot).await?;
        let items = items.into_iter().map(|cluster| {
            let flags = flags.remove(&cluster.id).unwrap_or_default();
            (cluster, flags)
        });
        Ok(ListPage { items: items.collect(), next })
    }

    pub async fn cluster_details(&self, id: ClusterId) -> anyhow::Result<ClusterDetails> {
        let mut snapshot = self.store.read().await?;
        Ok(ClusterDetails {
            cluster: clusters::get(&mut snapshot, id).await?,
            flags: flags::of_cluster(&mut snapshot, id).await?,
            backup_sets: usage::of_backup_sets(&mut snapshot, id).await?,
            holders: usage::of_holders(&mut snapshot, id).await?,
        })
    }

    /// Returns clusters, each with all its billed usage. The page may be shorter than requested.
    pub async fn usage_page(
        &self,
        filter: ClusterFilter,
        detail: UsageDetail,
        page: PageRequest<ClusterId>,
    ) -> anyhow::Result<ListPage<(ClusterRecord, Vec<UsageRow>), ClusterId>> {
        let page = PageRequest { limit: page.limit.min(USAGE_PAGE_CLUSTERS_MAX), ..page };
        let mut snapshot = self.store.read().await?;
        let clusters = clusters::page(&mut snapshot, filter, page).await?;
        let mut items: Vec<(ClusterRecord, _)> = Vec::new();
        let mut row_count = 0;
        for cluster in clusters.items {
            if row_count >= USAGE_PAGE_ROWS {
                return Ok(ListPage { next: items.last().map(|(last, _)| last.id), items });
            }
            let rows = usage::of_cluster(&mut snapshot, cluster.id, detail).await?;
            row_count += rows.len();
            items.push((cluster, rows));
        }
        Ok(ListPage { items, next: clusters.next })
    }

    pub async fn silent_clusters(&self) -> anyhow::Result<Vec<Silence>> {
        silence::silent_clusters(&mut *self.store.read().await?, SILENT_AFTER_S).await
    }

    pub async fn unknown_clusters(&self) -> anyhow::Result<Vec<UnknownClusterRecord>> {
        unknown_clusters::list(&mut *self.store.read().await?).await
    }

    pub async fn series(&self, cluster: ClusterId) -> anyhow::Result<Vec<SeriesTotals>> {
        series::list_totals(&mut *self.store.read().await?, cluster).await
    }

    /// Calls `visit` with the JSON of each report of a cluster, the newest last.
    pub async fn for_each_report(
        &self,
        cluster: ClusterId,
        visit: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        reports::for_each(&mut *self.store.read().await?, cluster, visit).await
    }

    /// Calls `visit` with the billed usage of each cluster, or of each cluster of one customer.
    pub async fn for_each_usage(
        &self,
        customer: Option<&str>,
        detail: UsageDetail,
        mut visit: impl FnMut(ClusterId, Vec<UsageRow>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut snapshot = self.store.read().await?;
        if customer.is_none() {
            return usage::for_each_cluster(&mut snapshot, detail, visit).await;
        }
        for cluster in clusters::ids(&mut snapshot, customer).await? {
            visit(cluster, usage::of_cluster(&mut snapshot, cluster, detail).await?)?;
        }
        Ok(())
    }

    /// Like [`Self::for_each_usage`], for the activations of backup sets.
    pub async fn for_each_backup_use(
        &self,
        customer: Option<&str>,
        mut visit: impl FnMut(ClusterId, BackupUse) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut snapshot = self.store.read().await?;
        for cluster in clusters::ids(&mut snapshot, customer).await? {
            for backup_use in usage::of_backup_sets(&mut snapshot, cluster).await? {
                visit(cluster, backup_use)?;
            }
        }
        Ok(())
    }

    /// Returns the reported holders of all clusters, or of those of one customer.
    pub async fn holders(
        &self,
        customer: Option<&str>,
    ) -> anyhow::Result<Vec<(ClusterId, ReportedHolder)>> {
        let mut snapshot = self.store.read().await?;
        let mut all = Vec::new();
        for cluster in clusters::ids(&mut snapshot, customer).await? {
            let holders = usage::of_holders(&mut snapshot, cluster).await?;
            all.extend(holders.into_iter().map(|holder| (cluster, holder)));
        }
        Ok(all)
    }

    pub async fn retire(&self, cluster: ClusterId) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        let installation = clusters::get(&mut transaction, cluster).await?.installation;
        if clusters::retire(&mut transaction, cluster).await? {
            let event = Activity::ClusterRetired { cluster: AsText(cluster) };
            events::record(&mut transaction, Some(installation), &event).await?;
        }
        transaction.commit().await
    }

    /// Enrolls an unknown cluster without an activation code. Returns the cluster that it retires.
    pub async fn adopt(
        &self,
        cluster: ClusterId,
        installation: i64,
    ) -> anyhow::Result<Option<ClusterId>> {
        let mut transaction = self.write().await?;
        let installation = sales::installation(&mut transaction, installation).await?;
        if installation.cluster == Some(cluster)
            && clusters::find(&mut transaction, cluster).await?.is_some()
        {
            return Ok(None);
        }
        check_replaces(&mut transaction, cluster, &installation).await?;
        if !unknown_clusters::adopt(&mut transaction, cluster, installation.id).await? {
            let message = format!("no unknown cluster {cluster} has reported");
            bail!(NotFound.of("cluster", message).see("cluster unknown"));
        }
        let replaced = sales::assign_cluster(&mut transaction, &installation, cluster).await?;
        transaction.commit().await?;
        Ok(replaced)
    }

    pub async fn set_billed(
        &self,
        cluster: ClusterId,
        series: Series,
        billed: bool,
    ) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        let installation = clusters::get(&mut transaction, cluster).await?.installation;
        let totals = series::list_totals(&mut transaction, cluster).await?;
        if totals.iter().any(|known| known.id == series.to_string() && known.is_billed == billed) {
            return Ok(());
        }
        if !series::set_billed(&mut transaction, cluster, series, billed).await? {
            let message = format!("cluster {cluster} has no series {series}");
            bail!(NotFound.of("series", message).see(&format!("cluster series {cluster}")));
        }
        if !billed && totals.len() == 1 {
            let message = format!(
                "{series} is the only series of cluster {cluster}, so it has the production's \
                 usage. A rehearsal has its own series, and is billed only if it reports"
            );
            bail!(Conflict.of("series", message).see(&format!("cluster series {cluster}")));
        }
        let event =
            Activity::BillingChanged { cluster: AsText(cluster), series: AsText(series), billed };
        events::record(&mut transaction, Some(installation), &event).await?;
        transaction.commit().await
    }

    /// Clears a cluster's flags, after the staff has made sure that the database has all orders.
    /// Returns the serial of the entitlement that the cluster gets for that reason, if any.
    pub async fn reconcile(&self, cluster: ClusterId) -> anyhow::Result<Option<u64>> {
        let mut transaction = self.write().await?;
        if self.first_result(&mut transaction).await?.is_some() {
            return Ok(None);
        }
        let cluster = clusters::get(&mut transaction, cluster).await?;
        self.check_shown(
            &flags_fingerprint(&mut transaction, cluster.id).await?,
            "the flags have changed since you opened the form",
        )?;
        let Installation { id, serial, .. } =
            sales::installation(&mut transaction, cluster.installation).await?;
        let flags = flags::of_cluster(&mut transaction, cluster.id).await?;
        // The cluster's entitlement may differ from the stored one, even if their serials are equal.
        // A cluster only installs a higher serial than its own, so the new one must be above both.
        let new_serial = flags
            .contains(&ClusterFlag::DatabaseRolledBack)
            .then_some(cluster.reported_serial.max(serial) + 1);
        if let Some(new_serial) = new_serial {
            let orders = sales::orders(&mut transaction, id).await?;
            let is_ended = orders.last().is_some_and(|order| order.changes == [OrderChange::End]);
            if !is_ended && sales::sets(&mut transaction, id).await?.is_empty() {
                let message = format!(
                    "installation {id} has no sets, and the cluster would lose its own: enter the \
                     orders"
                );
                bail!(Conflict.of("cluster", message));
            }
            serials::set(&mut transaction, id, new_serial).await?;
            serials::mark_known(&mut transaction, id, cluster.reported_serial).await?;
            serials::clear_lost(&mut transaction, id).await?;
        }
        for flag in flags {
            flags::clear(&mut transaction, &cluster, flag).await?;
        }
        self.commit(transaction).await?;
        Ok(new_serial)
    }

    /// Returns the newest entitlement of an installation, for the caller to sign and hand out.
    pub async fn export_entitlement(&self, id: i64) -> anyhow::Result<Entitlement> {
        let mut transaction = self.write().await?;
        let installation = sales::installation(&mut transaction, id).await?;
        ensure!(
            installation.legacy.is_none(),
            "installation {id} is a legacy installation, and no legacy license is issued: the \
             customer must migrate, with a code from `license-node code {id}`"
        );
        let cluster = installation.cluster.with_context(|| {
            format!("no cluster runs installation {id} yet: an entitlement names one")
        })?;
        ensure!(
            !flags::of_cluster(&mut transaction, cluster)
                .await?
                .contains(&ClusterFlag::DatabaseRolledBack),
            "the cluster has the flag `set back`, so this file could take units away: enter the \
             missing orders, and run `license-node cluster reconcile {cluster}`"
        );
        let entitlement = sales::entitlement(&mut transaction, &installation, cluster).await?;
        entitlement.validate()?;
        let days = installation.contact_days.min(installation.sent_contact_days);
        serials::set_contact_days(&mut transaction, id, days).await?;
        serials::mark_exported(&mut transaction, id).await?;
        let event = Activity::EntitlementExported { serial: entitlement.serial };
        events::record(&mut transaction, Some(id), &event).await?;
        transaction.commit().await?;
        Ok(entitlement)
    }

    /// Records who has certified a cluster by hand, because a certificate can't be revoked.
    pub async fn record_certificate(
        &self,
        id: ClusterId,
        proof_key: PublicKey,
    ) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        let installation =
            clusters::find(&mut transaction, id).await?.map(|known| known.installation);
        let event =
            Activity::ClusterCertified { cluster: AsText(id), proof_key: proof_key.to_string() };
        events::record(&mut transaction, installation, &event).await?;
        transaction.commit().await
    }
}

/// What a form for [`Office::reconcile`] has shown.
pub async fn flags_fingerprint(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<String> {
    fingerprint(&flags::with_times(connection, cluster).await?)
}

/// Fails if the installation's cluster has reported since the unknown cluster `successor` appeared.
/// The two then run side by side, so the installation is probably another customer's.
async fn check_replaces(
    connection: &mut Connection,
    successor: ClusterId,
    installation: &Installation,
) -> anyhow::Result<()> {
    let Some(id) = installation.cluster else { return Ok(()) };
    let current = clusters::get(connection, id).await?;
    let unknown = unknown_clusters::list(connection).await?;
    let runs_beside = unknown
        .iter()
        .any(|unknown| unknown.id == successor && unknown.first_at < current.last_contact_at);
    if runs_beside && !current.is_retired {
        let message = format!(
            "installation {} of {} has the cluster {id}, which still reports (last at {}): check \
             the installation's number. If the customer has replaced that cluster, run \
             `license-node cluster retire {id}` first",
            installation.id,
            quoted(&installation.customer),
            timestamp(current.last_contact_at)
        );
        bail!(Conflict.of("installation", message));
    }
    Ok(())
}

pub(super) async fn list_clusters(
    connection: &mut Connection,
) -> anyhow::Result<Vec<ListedCluster>> {
    let installations = sales::installations(connection).await?;
    let by_id: BTreeMap<_, _> = installations.into_iter().map(|each| (each.id, each)).collect();
    let mut flags = flags::by_cluster(connection).await?;
    let listed = clusters::list(connection).await?.into_iter().map(|cluster| {
        let installation =
            by_id.get(&cluster.installation).context("an installation is missing")?;
        let flags = flags.remove(&cluster.id).unwrap_or_default();
        Ok(ListedCluster { cluster, installation: installation.clone(), flags })
    });
    listed.collect()
}
