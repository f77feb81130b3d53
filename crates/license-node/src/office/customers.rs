//! Operations on customers, their installations, and activation codes.

use anyhow::{bail, ensure};
use leasehold_types::exchange::ActivationCode;
use leasehold_types::names::ClusterId;

use super::Office;
use super::orders::{OrderRequest, store_order};
use crate::calendar::today;
use crate::store::clusters::{self, ClusterRecord};
use crate::store::codes::{self, CodeKind};
use crate::store::sales::{self, Installation};
use crate::text::{check_contact, check_name, quoted};

/// A new activation code. The database has only its digest, so it can't be shown again.
pub(crate) struct IssuedCode {
    pub(crate) code: ActivationCode,
    pub(crate) installation: Installation,
    /// The cluster that is retired if another one enrolls with the code.
    pub(crate) endangered_cluster: Option<ClusterRecord>,
    pub(crate) voids_earlier_code: bool,
    pub(crate) had_spare_code: bool,
}

/// An error lists at most this many installations to choose from.
const CHOICES_MAX: usize = 20;

impl Office {
    /// Adds a customer, or changes the contact of a known one. Returns the customer's number.
    pub(crate) async fn save_customer(&self, name: &str, contact: &str) -> anyhow::Result<i64> {
        check_name("the customer's name", name)?;
        check_contact(contact)?;
        let mut transaction = self.write().await?;
        let id = sales::upsert_customer(&mut transaction, name, contact).await?;
        transaction.commit().await?;
        Ok(id)
    }

    pub(crate) async fn rename_customer(&self, from: &str, to: &str) -> anyhow::Result<()> {
        check_name("the new name", to)?;
        let mut transaction = self.write().await?;
        sales::rename_customer(&mut transaction, from, to).await?;
        transaction.commit().await
    }

    /// Returns the name of each customer, and whom to call there.
    pub(crate) async fn customers(&self) -> anyhow::Result<Vec<(String, String)>> {
        sales::customers(&mut *self.store.read().await?).await
    }

    /// Adds an installation, and returns its number. For a legacy installation, `legacy` has its
    /// reference in the former licensing system, and the licenses that it has there.
    pub(crate) async fn add_installation(
        &self,
        customer: &str,
        name: &str,
        legacy: Option<&OrderRequest>,
    ) -> anyhow::Result<i64> {
        check_name("the installation's name", name)?;
        let reference = legacy.map(|order| order.reference.as_str());
        let mut transaction = self.write().await?;
        let id =
            sales::add_installation(&mut transaction, customer, name, reference, today()?).await?;
        if let Some(order) = legacy {
            store_order(&mut transaction, id, order).await?;
        }
        transaction.commit().await?;
        Ok(id)
    }

    pub(crate) async fn installations(&self) -> anyhow::Result<Vec<Installation>> {
        sales::installations(&mut *self.store.read().await?).await
    }

    /// Returns the number of the one installation that `search` means: its number, the id of one
    /// of its clusters, or a part of its customer's name.
    pub(crate) async fn find_installation(&self, search: &str) -> anyhow::Result<i64> {
        let search = search.trim();
        if let Ok(cluster) = search.parse::<ClusterId>() {
            return Ok(clusters::get(&mut *self.store.read().await?, cluster).await?.installation);
        }
        if let Ok(number) = search.parse() {
            return Ok(number);
        }
        let part = search.to_lowercase();
        let mut found = self.installations().await?;
        found.retain(|installation| installation.customer.to_lowercase().contains(&part));
        if found.iter().any(|installation| installation.customer == search) {
            found.retain(|installation| installation.customer == search);
        }
        let search = quoted(search);
        ensure!(
            !found.is_empty(),
            "no installation matches {search}: see `license-node installation list`"
        );
        if let [installation] = &found[..] {
            return Ok(installation.id);
        }
        let choices =
            found.iter().take(CHOICES_MAX).map(|Installation { id, customer, name, .. }| {
                format!("\n  {id}  {}, {}", quoted(customer), quoted(name))
            });
        let choices: String = choices.collect();
        bail!("{} installations match {search}: give the number of one{choices}", found.len())
    }

    pub(crate) async fn issue_code(
        &self,
        installation: i64,
        kind: CodeKind,
    ) -> anyhow::Result<IssuedCode> {
        let mut transaction = self.write().await?;
        let installation = sales::installation(&mut transaction, installation).await?;
        let earlier = codes::valid(&mut transaction, installation.id).await?;
        let code = codes::generate(&mut transaction, installation.id, kind).await?;
        let clusters = clusters::of_installation(&mut transaction, installation.id).await?;
        transaction.commit().await?;
        Ok(IssuedCode {
            code,
            installation,
            endangered_cluster: clusters.into_iter().find(|cluster| !cluster.is_retired),
            voids_earlier_code: earlier
                .iter()
                .any(|code| code.is_spare == (kind == CodeKind::Spare)),
            had_spare_code: earlier.iter().any(|code| code.is_spare),
        })
    }
}
