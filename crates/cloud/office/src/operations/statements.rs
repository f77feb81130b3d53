//! Operations on monthly statements. [`crate::billing`] has their arithmetic.
//!
//! A statement is computed from a snapshot, without the write lock. Usage that arrives meanwhile is
//! in the next statement, like any other late usage.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};

use super::Office;
use super::clusters::{ListedCluster, list_clusters};
use super::paid_twice::{earliest_s, mark_undelivered_days};
use super::submission::fingerprint;
use crate::billing::{Account, Statement, UnreportedCluster};
use crate::calendar::{Month, day_of, now_s, timestamp, today};
use crate::event::Activity;
use crate::rejection::RejectionKind::{Conflict, NotFound};
use crate::store::statements::{self, BilledUsage, EncodedStatement, StatementSummary};
use crate::store::{
    Connection, deliveries, events, owners, sales, search, set_usage, suspension, usage,
};
use crate::text::search_key;

impl Office {
    pub async fn statements(&self) -> anyhow::Result<Vec<StatementSummary>> {
        statements::list(&mut *self.store.read().await?).await
    }

    /// Returns a closed statement, or one customer's part of it.
    pub async fn statement(
        &self,
        month: Month,
        customer: Option<&str>,
    ) -> anyhow::Result<Statement> {
        let statement = statements::find(&mut *self.store.read().await?, month).await?;
        let statement = statement.ok_or_else(|| {
            NotFound.of("month", format!("{month} is not closed")).see("statement list")
        })?;
        match customer {
            Some(name) => self.part_of_customer(&statement, name).await,
            None => Ok(statement),
        }
    }

    pub async fn part_of_customer(
        &self,
        statement: &Statement,
        name: &str,
    ) -> anyhow::Result<Statement> {
        let mut snapshot = self.store.read().await?;
        // The customer may have been renamed since, so its clusters select the rows.
        let clusters = match sales::customer(&mut snapshot, sales::CustomerKey::Name(name)).await {
            Ok(customer) => {
                owners::clusters_in(&mut snapshot, customer.id, statement.month).await?
            }
            Err(error) => {
                let named = statement.accounts().filter(|account| account.customer == name);
                let clusters: BTreeSet<_> = named.map(|account| account.cluster.clone()).collect();
                ensure!(!clusters.is_empty(), error);
                clusters
            }
        };
        Ok(statement.part(name, &clusters))
    }

    /// Today's names of the customers that a search for `text` finds, or whose name in the statement
    /// contains it. If `text` is a whole name, today or in the statement, only that name counts.
    pub async fn find_customers(
        &self,
        statement: &Statement,
        text: &str,
    ) -> anyhow::Result<BTreeSet<String>> {
        let mut snapshot = self.store.read().await?;
        let owners = owners::names_in(&mut snapshot, statement.month).await?;
        let owner = |account: &Account| owners.get(&account.cluster).cloned();
        let mut found = search::customer_names(&mut snapshot, text).await?;
        let named = statement.accounts().filter(|account| account.customer == text);
        let exact: BTreeSet<_> = named.filter_map(owner).chain(found.take(text)).collect();
        if !exact.is_empty() {
            return Ok(exact);
        }
        let part = search_key(text);
        let is_similar = |account: &&Account| search_key(&account.customer).contains(&part);
        found.extend(statement.accounts().filter(is_similar).filter_map(owner));
        Ok(found)
    }

    /// Returns the statement that closing `month` would give now, even before the month has ended.
    pub async fn preview_statement(&self, month: Month) -> anyhow::Result<Statement> {
        let (statement, _) = compute(&mut *self.store.read().await?, month).await?;
        Ok(Statement { is_preview: true, ..statement })
    }

    pub async fn close_statement(&self, month: Month) -> anyhow::Result<Statement> {
        let result = self.close_open_month(month).await;
        // A repeat finds the month closed. Only then is the event of the first request sure to exist.
        if result.is_err() && self.first_result(&mut *self.store.read().await?).await?.is_some() {
            return self.statement(month, None).await;
        }
        result
    }

    async fn close_open_month(&self, month: Month) -> anyhow::Result<Statement> {
        ensure!(
            today()? > month.last_day,
            Conflict.of("month", format!("{month} has not ended yet (UTC), so it can't be closed"))
        );
        ensure!(
            !suspension::is_suspended(&mut *self.store.read().await?).await?,
            Conflict.of("month", format!("no month can be closed, because {}", suspension::NOTICE))
        );
        let (statement, billed) = compute(&mut *self.store.read().await?, month).await?;
        self.check_shown(
            &statement.fingerprint()?,
            "the statement has changed since you opened its preview: check it, and close it again",
        )?;
        let event = Activity::StatementClosed { month, imported: false };
        self.store_statement(&statement, billed, &event).await?;
        Ok(statement)
    }

    /// Stores a statement again that this database has lost, so that its usage is not billed twice.
    pub async fn import_statement(&self, statement: &Statement) -> anyhow::Result<()> {
        ensure!(!statement.is_preview, "this is a preview, and not a closed statement");
        ensure!(
            statement.customer.is_none(),
            "this is one customer's part, and not a whole statement"
        );
        let mut snapshot = self.store.read().await?;
        check_continues(&mut snapshot, statement).await?;
        let billed = statements::billed(&mut snapshot).await?;
        drop(snapshot);
        let event = Activity::StatementClosed { month: statement.month, imported: true };
        self.store_statement(statement, billed, &event).await
    }

    /// `billed` is the sum of the statements before this one.
    async fn store_statement(
        &self,
        statement: &Statement,
        mut billed: BilledUsage,
        event: &Activity,
    ) -> anyhow::Result<()> {
        billed.totals.add(&statement.rows);
        billed.by_set.add(&statement.sets);
        let encoded = EncodedStatement::new(statement, &billed)?;
        let mut transaction = self.write().await?;
        // Another person may have closed a month since the snapshot.
        check_continues(&mut transaction, statement).await?;
        statements::add(&mut transaction, encoded).await?;
        events::record(&mut transaction, None, event).await?;
        self.commit(transaction).await
    }
}

impl Statement {
    /// What a form for [`Office::close_statement`] has shown. A report that bills nothing keeps it.
    pub fn fingerprint(&self) -> anyhow::Result<String> {
        fingerprint(&(self.month, self.previous, &self.rows, &self.sets))
    }
}

/// Returns the statement of `month`, and the sum of those before it.
async fn compute(
    snapshot: &mut Connection,
    month: Month,
) -> anyhow::Result<(Statement, BilledUsage)> {
    let mut statement = Statement {
        month,
        previous: statements::newest_month(snapshot).await?,
        closed_at: timestamp(now_s()),
        is_preview: false,
        customer: None,
        rows: Vec::new(),
        sets: Vec::new(),
        unreported: Vec::new(),
    };
    check_continues(snapshot, &statement).await?;
    let billed = statements::billed(snapshot).await?;
    let mut usage = usage::for_statement(snapshot, month).await?;
    let mut set_usage = set_usage::for_statement(snapshot, month).await?;
    let with_recent_orders = deliveries::pending_at(snapshot, earliest_s(month)).await?;
    let mut clusters = list_clusters(snapshot).await?;
    clusters.sort_by(|one, other| one.installation.customer.cmp(&other.installation.customer));
    for ListedCluster { cluster, installation, .. } in clusters {
        let account = Account {
            customer: installation.customer.clone(),
            installation: installation.id,
            name: installation.name.clone(),
            cluster: cluster.id.to_string(),
        };
        let usage = usage.remove(&account.cluster).unwrap_or_default();
        let rows = billed.totals.next_rows(&account, usage);
        let set_usage = set_usage.remove(&account.cluster).unwrap_or_default();
        let mut set_rows = billed.by_set.next_rows(&account, &set_usage, &rows);
        if with_recent_orders.contains(&installation.id)
            && set_rows.iter().any(|row| row.burst_seconds > 0)
        {
            mark_undelivered_days(snapshot, &installation, cluster.id, month, &mut set_rows)
                .await?;
        }
        statement.sets.extend(set_rows);
        statement.rows.extend(rows);

        let last_report_day = day_of(cluster.last_report_at)?;
        if last_report_day > month.last_day {
            continue;
        }
        // A cluster that is retired, or whose contracts are over, is named only in its last month.
        let sets = sales::sets(snapshot, installation.id).await?;
        let had_contract = sets.iter().any(|set| set.contract_end >= month.first_day);
        if last_report_day >= month.first_day || (had_contract && !cluster.is_retired) {
            let last_report = timestamp(cluster.last_report_at);
            statement.unreported.push(UnreportedCluster { account, last_report });
        }
    }
    Ok((statement, billed))
}

/// Fails unless `statement` is the next one. A gap may be a statement that a restore has lost.
async fn check_continues(connection: &mut Connection, statement: &Statement) -> anyhow::Result<()> {
    let Statement { month, previous, .. } = *statement;
    let newest = statements::newest_month(connection).await?;
    if let Some(newest) = newest {
        if month <= newest {
            let message = format!("the months until {newest} are closed, and never change");
            bail!(Conflict.of("month", message).see(&format!("statement show {newest}")));
        }
        let next = newest.next().unwrap_or(month);
        if month != next {
            let message = format!(
                "{next} is not closed: close it first, or import its statement if a restore has \
                 lost it"
            );
            bail!(Conflict.of("month", message));
        }
    }
    if previous != newest {
        let [previous, newest] =
            [previous, newest].map(|month| month.map_or_else(|| "none".to_owned(), String::from));
        let message = format!(
            "the statement before {month} is {previous}, but the newest one here is {newest}"
        );
        bail!(Conflict.of("month", message));
    }
    Ok(())
}
