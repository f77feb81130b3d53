//! The flags of clusters. Raising a new flag and clearing one are events.

use std::collections::BTreeMap;

use leasehold_types::names::ClusterId;

use super::clusters::ClusterRecord;
use super::{Connection, WriteTransaction, events};
use crate::calendar::now_s;
use crate::event::{Activity, AsText, ClusterFlag, Notice};

pub(crate) async fn raise(
    transaction: &mut WriteTransaction,
    cluster: &ClusterRecord,
    flag: ClusterFlag,
) -> anyhow::Result<()> {
    if !of_cluster(transaction, cluster.id).await?.contains(&flag) {
        let notice = Notice::FlagRaised { cluster: AsText(cluster.id), flag };
        events::record(transaction, Some(cluster.installation), &notice).await?;
    }
    let upsert = sqlx::query(
        "INSERT INTO flags (cluster, kind, first_at, last_at) VALUES ($1, $2, $3, $3) \
         ON CONFLICT (cluster, kind) DO UPDATE SET last_at = $3",
    );
    let upsert = upsert.bind(cluster.id.to_string()).bind(flag.as_str()).bind(now_s());
    upsert.execute(&mut **transaction).await?;
    Ok(())
}

pub async fn clear(
    transaction: &mut WriteTransaction,
    cluster: &ClusterRecord,
    flag: ClusterFlag,
) -> anyhow::Result<()> {
    let delete = sqlx::query("DELETE FROM flags WHERE cluster = $1 AND kind = $2");
    let delete = delete.bind(cluster.id.to_string()).bind(flag.as_str());
    if delete.execute(&mut **transaction).await?.rows_affected() > 0 {
        let event =
            Activity::FlagCleared { cluster: AsText(cluster.id), flag: flag.as_str().into() };
        events::record(transaction, Some(cluster.installation), &event).await?;
    }
    Ok(())
}

pub async fn of_cluster(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Vec<ClusterFlag>> {
    let query = sqlx::query_scalar("SELECT kind FROM flags WHERE cluster = $1 ORDER BY kind");
    let names: Vec<String> = query.bind(cluster.to_string()).fetch_all(connection).await?;
    Ok(names.iter().filter_map(|name| ClusterFlag::from_name(name)).collect())
}

/// The kinds of a cluster's flags, each with the time at which it was raised.
pub(crate) async fn with_times(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Vec<(String, i64)>> {
    let query = sqlx::query_as("SELECT kind, first_at FROM flags WHERE cluster = $1 ORDER BY kind");
    Ok(query.bind(cluster.to_string()).fetch_all(connection).await?)
}

pub async fn count_clusters(connection: &mut Connection) -> anyhow::Result<i64> {
    Ok(sqlx::query_scalar("SELECT count(DISTINCT cluster) FROM flags")
        .fetch_one(connection)
        .await?)
}

pub(crate) async fn by_cluster(
    connection: &mut Connection,
) -> anyhow::Result<BTreeMap<ClusterId, Vec<ClusterFlag>>> {
    let query = sqlx::query_as("SELECT cluster, kind FROM flags ORDER BY kind");
    let rows: Vec<(String, String)> = query.fetch_all(connection).await?;
    let mut flags = BTreeMap::<_, Vec<_>>::new();
    for (cluster, name) in rows {
        flags.entry(cluster.parse()?).or_default().extend(ClusterFlag::from_name(&name));
    }
    Ok(flags)
}
