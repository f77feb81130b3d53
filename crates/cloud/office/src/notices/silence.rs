//! Finds clusters without contact to the vendor. Such a cluster eventually stops granting licenses,
//! so the vendor wants to call the customer before that.
//!
//! Time in which no server was running doesn't count as silence, because no cluster could report.
//! But it does bring the end of the licenses nearer, so it doesn't delay the last notice.

use super::DueNotice;
use crate::calendar::{DAY_S, now_s, today};
use crate::event::{AsText, Notice};
use crate::store::Connection;
use crate::store::clusters::{self, ClusterRecord};
use crate::store::jobs::{self, Downtime};
use crate::store::sales::{self, Installation};

/// A cluster is silent if it has not reported for seven days, as promised to customers.
pub const SILENT_AFTER_S: i64 = 7 * DAY_S;
const SECOND_NOTICE_AFTER_S: i64 = 30 * DAY_S;
/// The last notice is due this many days before the licenses may stop. Weeks between two report files are normal, so
/// a cluster that uses files is silent only from then on.
pub const LAST_NOTICE_DAYS: i64 = 10;

/// The time since a cluster's last contact.
pub struct Silence {
    pub cluster: ClusterRecord,
    pub installation: Installation,
    pub silent_days: i64,
    /// Days until the cluster's licenses become unavailable, at the earliest.
    pub left_days: i64,
    /// For how much of the time the cluster could have reported.
    unexcused_s: i64,
}

impl Silence {
    pub fn new(cluster: ClusterRecord, installation: Installation, downtimes: &[Downtime]) -> Self {
        let since_contact_s = now_s() - cluster.last_contact_at;
        let unexcused_s = since_contact_s - server_downtime_s(&cluster, downtimes);
        let silent_days = since_contact_s / DAY_S;
        let left_days = i64::from(installation.sent_contact_days) - silent_days;
        Self { cluster, installation, silent_days, left_days, unexcused_s }
    }

    /// Returns the notice that this silence calls for by now, and the name of its stage.
    pub fn notice(&self) -> Option<(Notice, String)> {
        let Self { silent_days, left_days, .. } = *self;
        let cluster = AsText(self.cluster.id);
        let retired = self.cluster.is_retired;
        // A retired cluster matters only while it is in use.
        if retired && now_s() - self.cluster.last_report_at > SILENT_AFTER_S {
            return None;
        }
        if left_days <= LAST_NOTICE_DAYS {
            return Some((Notice::LicensesStop { cluster, left_days, retired }, "last".to_owned()));
        }
        if retired || self.cluster.uses_files() {
            return None;
        }
        let mut stages_s = [SECOND_NOTICE_AFTER_S, SILENT_AFTER_S].into_iter();
        let stage = stages_s.find(|after_s| self.unexcused_s >= *after_s)? / DAY_S;
        Some((Notice::Silent { cluster, silent_days, left_days }, stage.to_string()))
    }

    pub(super) fn due_notice(&self) -> Option<DueNotice> {
        let (notice, stage) = self.notice()?;
        let key = format!("silent/{}/{}/{stage}", self.cluster.id, self.cluster.last_contact_at);
        Some(DueNotice { key, installation: Some(self.installation.id), notice })
    }
}

/// Returns the enrolled clusters that could have reported for `after_s`, the oldest contact first.
///
/// For example, with a threshold of 7 days, a cluster that last reported 8 days ago is not silent
/// if the server was down for 2 of these days.
pub async fn silent_clusters(
    connection: &mut Connection,
    after_s: i64,
) -> anyhow::Result<Vec<Silence>> {
    let mut silences = find(connection, after_s).await?;
    silences.retain(|Silence { cluster, left_days, unexcused_s, .. }| {
        let is_late = !cluster.uses_files() || *left_days <= LAST_NOTICE_DAYS;
        is_late && !cluster.is_retired && *unexcused_s >= after_s
    });
    Ok(silences)
}

/// Returns the clusters without contact for `after_s`, except those whose contracts have ended.
pub(super) async fn find(
    connection: &mut Connection,
    after_s: i64,
) -> anyhow::Result<Vec<Silence>> {
    let today = today()?;
    let downtimes = jobs::downtimes(connection).await?;
    let mut silences = Vec::new();
    for cluster in clusters::without_contact_since(connection, now_s() - after_s).await? {
        let installation = sales::installation(connection, cluster.installation).await?;
        let sets = sales::sets(connection, installation.id).await?;
        // Without any order, the cluster may have a hand-signed entitlement.
        if installation.serial == 0 || sets.iter().any(|set| set.contract_end >= today) {
            silences.push(Silence::new(cluster, installation, &downtimes));
        }
    }
    Ok(silences)
}

/// Returns for how many seconds since its last contact the cluster could not report, because no
/// server was running.
fn server_downtime_s(cluster: &ClusterRecord, downtimes: &[Downtime]) -> i64 {
    // Reports that are delivered as files need no running server.
    if cluster.uses_files() {
        return 0;
    }
    let seconds_after_contact = |downtime: &Downtime| {
        let start = downtime.began_at.max(cluster.last_contact_at);
        (downtime.ended_at - start).max(0)
    };
    downtimes.iter().map(seconds_after_contact).sum()
}
