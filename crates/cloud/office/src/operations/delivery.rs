//! How an order reaches the customer's cluster.

use std::fmt;

use anyhow::bail;
use leasehold_types::exchange::ActivationCode;
use leasehold_types::names::ClusterId;

use crate::event::ClusterFlag;
use crate::store::codes::{self, CodeKind, DEFAULT_VALID_DAYS};
use crate::store::sales::Installation;
use crate::store::{Connection, WriteTransaction, clusters, flags};

/// When the customer gets an order.
pub enum Delivery {
    NextReport(ClusterId),
    /// Like `NextReport`, but people carry the cluster's reports as files.
    NextFile(ClusterId),
    /// The cluster has the flag `set back`.
    Reconciliation(ClusterId),
    Enrollment,
    /// A legacy installation never changes. A new cluster gets the order, with this code.
    /// A repeated order has the code only if the same form has made it, because codes are not stored.
    Migration(Option<ActivationCode>),
}

/// Says when the cluster gets the order. A code follows the text.
impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NextReport(cluster) => write!(
                f,
                "cluster {cluster} gets it within an hour if it is connected, or at once with `leasehold cloud sync`"
            ),
            Self::NextFile(cluster) => write!(
                f,
                "cluster {cluster} reports by file, and gets it with the reply to its next one: ask the \
                 customer to run `leasehold cloud export`, or send the file of `license-node export`"
            ),
            Self::Reconciliation(cluster) => write!(
                f,
                "the cluster has the flag `set back`, and gets it only after `license-node cluster reconcile {cluster}`"
            ),
            Self::Enrollment => f.write_str("the cluster that enrolls gets it"),
            Self::Migration(None) => f.write_str("the customer must migrate"),
            Self::Migration(Some(_)) => write!(
                f,
                "the customer must migrate, as docs/start/migration.md says. This activation code is valid \
                 for {DEFAULT_VALID_DAYS} days, and replaces any earlier one:"
            ),
        }
    }
}

impl Delivery {
    /// The name under which the database and the API have it, and its cluster.
    pub fn to_parts(&self) -> (&'static str, Option<ClusterId>) {
        match self {
            Self::NextReport(cluster) | Self::NextFile(cluster) => ("next_report", Some(*cluster)),
            Self::Reconciliation(cluster) => ("reconciliation", Some(*cluster)),
            Self::Enrollment => ("enrollment", None),
            Self::Migration(_) => ("migration", None),
        }
    }

    pub(super) fn from_parts(name: &str, cluster: Option<ClusterId>) -> anyhow::Result<Self> {
        Ok(match (name, cluster) {
            ("next_report", Some(cluster)) => Self::NextReport(cluster),
            ("reconciliation", Some(cluster)) => Self::Reconciliation(cluster),
            ("enrollment", None) => Self::Enrollment,
            ("migration", None) => Self::Migration(None),
            (other, _) => bail!("an order has the unknown delivery {other}"),
        })
    }
}

pub(super) async fn arrange_delivery(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    code: ActivationCode,
) -> anyhow::Result<Delivery> {
    if installation.legacy.is_some() {
        let kind = CodeKind::Ordinary { valid_days: DEFAULT_VALID_DAYS };
        codes::add(transaction, installation.id, kind, &code).await?;
        return Ok(Delivery::Migration(Some(code)));
    }
    let clusters = clusters::of_installation(transaction, installation.id).await?;
    let current = clusters.iter().find(|cluster| !cluster.is_retired);
    delivery_to(transaction, current.map(|cluster| cluster.id)).await
}

pub(super) async fn delivery_to(
    transaction: &mut WriteTransaction,
    cluster: Option<ClusterId>,
) -> anyhow::Result<Delivery> {
    let Some(cluster) = cluster else { return Ok(Delivery::Enrollment) };
    let flags = flags::of_cluster(transaction, cluster).await?;
    Ok(if flags.contains(&ClusterFlag::DatabaseRolledBack) {
        Delivery::Reconciliation(cluster)
    } else {
        next_report(transaction, cluster).await?
    })
}

pub(super) async fn next_report(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Delivery> {
    let uses_files = clusters::find(connection, cluster).await?.is_some_and(|it| it.uses_files());
    Ok(if uses_files { Delivery::NextFile(cluster) } else { Delivery::NextReport(cluster) })
}
