//! What people see of report files. A report by itself is no event, but a person's upload is.

use leasehold_types::names::ClusterId;

use super::Office;
use crate::event::{Activity, AsText};
use crate::store::sales::{self, Installation};
use crate::store::{clusters, events};

impl Office {
    /// Warns if the reply that a cluster's report has just got lacks an order.
    pub async fn reply_warning(&self, cluster: ClusterId) -> anyhow::Result<Option<String>> {
        let known = clusters::find(&mut *self.store.read().await?, cluster).await?;
        let Some(known) = known else { return Ok(None) };
        Ok(self.overview(known.installation).await?.order_missing_from_reply(cluster))
    }

    /// Records that the actor gets the reply to a report. Returns the cluster's installation, unless
    /// its enrollment was refused, and the outcome of the first time that the form was sent.
    pub async fn record_report_file(
        &self,
        cluster: ClusterId,
        outcome: &'static str,
    ) -> anyhow::Result<(Option<Installation>, String)> {
        let mut transaction = self.write().await?;
        let id = clusters::find(&mut transaction, cluster).await?.map(|found| found.installation);
        let installation = match id {
            Some(id) => Some(sales::installation(&mut transaction, id).await?),
            None => None,
        };
        if let Some(first) = self.first_result(&mut transaction).await? {
            let outcome = first.details["outcome"].as_str().unwrap_or(outcome);
            return Ok((installation, outcome.to_owned()));
        }
        let event = Activity::ReportFileAnswered { cluster: AsText(cluster), outcome };
        events::record(&mut transaction, id, &event).await?;
        self.commit(transaction).await?;
        Ok((installation, outcome.to_owned()))
    }
}
