//! Operations on orders. [`crate::issuer`] computes the license sets after an order, and
//! [`crate::effects`] what the customer gains and loses. The cluster gets its new entitlement in the
//! reply to its next report.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use leasehold_types::entitlement::{Date, Entitlement, LicenseSet};
use leasehold_types::exchange::ActivationCode;
use leasehold_types::names::{ClusterId, FeatureId};

use super::Office;
use crate::calendar::today;
use crate::effects::{describe_other_changes, new_features, renewal_losses, unit_changes};
use crate::event::ClusterFlag;
use crate::issuer::{self, OrderChange};
use crate::store::codes::{self, CodeKind, DEFAULT_VALID_DAYS};
use crate::store::sales::{self, Installation, NewOrder, Order};
use crate::store::{Connection, WriteTransaction, clusters, flags};
use crate::text::{check_name, join, quoted};

pub(crate) struct OrderRequest {
    /// The vendor's own order number, which must be unique.
    pub(crate) reference: String,
    pub(crate) changes: Vec<OrderChange>,
    pub(crate) contact_days: Option<u32>,
    /// The customer for whom the sets were written, if their file says that.
    pub(crate) customer: Option<String>,
}

/// What an order would do. It has passed all checks.
pub(crate) struct OrderPreview {
    pub(crate) lines: Vec<String>,
    plan: OrderPlan,
}

pub(crate) struct PlacedOrder {
    pub(crate) serial: u64,
    pub(crate) delivery: Delivery,
}

/// When the customer gets an order.
pub(crate) enum Delivery {
    NextReport(ClusterId),
    /// The cluster has the flag `set back`.
    Reconciliation(ClusterId),
    Enrollment,
    /// A legacy installation never changes. A new cluster gets the order, with this code.
    Migration(ActivationCode),
}

/// The license sets of an installation before and after an order.
pub(super) struct OrderPlan {
    installation: Installation,
    before: Vec<LicenseSet>,
    after: Vec<LicenseSet>,
    today: Date,
}

impl Office {
    pub(crate) async fn orders(&self, installation: i64) -> anyhow::Result<Vec<Order>> {
        sales::orders(&mut *self.store.read().await?, installation).await
    }

    pub(crate) async fn preview_order(
        &self,
        installation: i64,
        request: &OrderRequest,
    ) -> anyhow::Result<OrderPreview> {
        let mut snapshot = self.store.read().await?;
        let plan = plan(&mut snapshot, installation, request).await?;
        let lines = plan.describe(request.contact_days, &sales::features(&mut snapshot).await?);
        Ok(OrderPreview { lines, plan })
    }

    /// Places an order. If a person has `confirmed` a preview, the order must still do exactly that.
    /// Without one, it applies to the current sets, so that scripts can place orders concurrently.
    pub(crate) async fn place_order(
        &self,
        installation: i64,
        request: &OrderRequest,
        confirmed: Option<&OrderPreview>,
    ) -> anyhow::Result<PlacedOrder> {
        let mut transaction = self.write().await?;
        let (plan, serial) = store_order(&mut transaction, installation, request).await?;
        ensure!(
            confirmed.is_none_or(|seen| seen.plan.before == plan.before && seen.plan.after == plan.after),
            "installation {installation} has changed meanwhile: place the order again"
        );
        let delivery = arrange_delivery(&mut transaction, &plan.installation).await?;
        transaction.commit().await?;
        Ok(PlacedOrder { serial, delivery })
    }
}

/// Checks and stores an order. Returns what it does, and the serial of the new entitlement.
pub(super) async fn store_order(
    transaction: &mut WriteTransaction,
    installation: i64,
    request: &OrderRequest,
) -> anyhow::Result<(OrderPlan, u64)> {
    let plan = plan(transaction, installation, request).await?;
    let order = NewOrder {
        reference: &request.reference,
        changes: &request.changes,
        resulting_sets: &plan.after,
        issued: plan.today,
        contact_days: request.contact_days,
    };
    let serial = sales::place_order(transaction, &plan.installation, order).await?;
    Ok((plan, serial))
}

async fn plan(
    connection: &mut Connection,
    id: i64,
    request: &OrderRequest,
) -> anyhow::Result<OrderPlan> {
    check_name("the reference", &request.reference)?;
    sales::check_reference_is_free(connection, &request.reference).await?;
    let installation = sales::installation(connection, id).await?;
    // Releases up to 0.2.0 stored any name.
    check_name("the customer's name", &installation.customer)
        .context("run `license-node customer rename` first")?;
    if let Some(customer) = &request.customer {
        ensure!(
            customer.trim().to_lowercase() == installation.customer.trim().to_lowercase(),
            "the sets are for {}, but installation {id} belongs to {}: check the number, or correct \
             `customer` in the file",
            quoted(customer),
            quoted(&installation.customer)
        );
    }
    let today = today()?;
    // An entitlement needs a cluster id, so an id of zeros stands in until a cluster enrolls.
    let cluster = installation.cluster.unwrap_or_default();
    let current = sales::entitlement(connection, &installation, cluster).await?;
    let next = Entitlement {
        serial: current.serial + 1,
        issued: today,
        contact_days: request.contact_days.unwrap_or(current.contact_days),
        sets: issuer::apply_order(&current.sets, &request.changes, today)?,
        ..current
    };
    next.validate()?;
    Ok(OrderPlan { installation, before: current.sets, after: next.sets, today })
}

async fn arrange_delivery(
    transaction: &mut WriteTransaction,
    installation: &Installation,
) -> anyhow::Result<Delivery> {
    if installation.legacy.is_some() {
        let kind = CodeKind::Ordinary { valid_days: DEFAULT_VALID_DAYS };
        return Ok(Delivery::Migration(codes::generate(transaction, installation.id, kind).await?));
    }
    let clusters = clusters::of_installation(transaction, installation.id).await?;
    let Some(cluster) = clusters.iter().find(|cluster| !cluster.is_retired) else {
        return Ok(Delivery::Enrollment);
    };
    let flags = flags::of_cluster(transaction, cluster.id).await?;
    Ok(if flags.contains(&ClusterFlag::DatabaseRolledBack) {
        Delivery::Reconciliation(cluster.id)
    } else {
        Delivery::NextReport(cluster.id)
    })
}

impl OrderPlan {
    /// Returns the lines of the preview: what changes, and which features no customer has yet.
    fn describe(
        &self,
        contact_days: Option<u32>,
        existing_features: &BTreeSet<FeatureId>,
    ) -> Vec<String> {
        let Self { installation, before, after, today, .. } = self;
        let mut lines = vec![format!("{}, {}:", installation.customer, installation.name)];
        let gains_and_losses = unit_changes(before, after, *today);
        lines.extend(gains_and_losses.iter().map(|change| format!("  {change}")));
        lines.extend(renewal_losses(before, after, *today).iter().map(|loss| format!("  {loss}")));
        lines.extend(
            describe_other_changes(before, after).iter().map(|change| format!("  {change}")),
        );
        if let Some(days) = contact_days.filter(|days| *days != installation.contact_days) {
            let before = installation.contact_days;
            lines.push(format!("  days without contact to the vendor: {before} → {days}"));
        }
        let has_only_heading = lines.len() == 1;
        if has_only_heading {
            lines.push("  nothing changes".to_owned());
        }
        if let Some(legacy) = &installation.legacy {
            lines.push(format!("the legacy licenses of {legacy} stay as they are: to get this order, the customer must migrate"));
        }
        let (likely_typos, new): (Vec<_>, Vec<_>) = new_features(existing_features, after)
            .into_iter()
            .partition(|(_, similar)| !similar.is_empty());
        for (feature, similar) in likely_typos {
            let similar = join(&similar);
            lines.push(format!("no customer has the feature {feature} yet. Similar: {similar}"));
        }
        if !new.is_empty() {
            let new: Vec<FeatureId> = new.into_iter().map(|(feature, _)| feature).collect();
            lines.push(format!("features that no customer has yet: {}", join(&new)));
        }
        lines
    }
}
