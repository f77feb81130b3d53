//! Operations on customers, their installations, and activation codes.

use anyhow::{Context as _, bail, ensure};
use leasehold_types::exchange::ActivationCode;
use leasehold_types::names::ClusterId;

use super::Office;
use super::orders::{OrderRequest, store_order};
use super::submission::fingerprint;
use crate::calendar::today;
use crate::contracts::effects::describe_new_features;
use crate::contracts::issuer::apply_order;
use crate::event::Activity;
use crate::paging::{ListPage, PageRequest};
use crate::rejection::RejectionKind::Conflict;
use crate::rejection::{Rejecting as _, Rejection};
use crate::store::clusters::{self, ClusterRecord};
use crate::store::codes::{self, CodeKind};
use crate::store::sales::{
    self, Customer, CustomerFilter, CustomerKey, Installation, InstallationFilter,
};
use crate::store::{Connection, events, names, owners};
use crate::text::{check_contact, name_key, parse_name, quoted, search_key};

/// A new activation code. The database has only its digest, so it can't be shown again.
pub struct IssuedCode {
    pub code: ActivationCode,
    pub installation: Installation,
    /// The cluster that is retired if another one enrolls with the code.
    pub endangered_cluster: Option<ClusterRecord>,
    pub voids_earlier_code: bool,
    pub had_spare_code: bool,
}

/// A field that is `None` stays as it is.
pub struct CustomerChange {
    pub name: Option<String>,
    pub contact: Option<String>,
    /// `Some(None)` removes the id.
    pub external_id: Option<Option<String>>,
}

/// An error lists at most this many installations to choose from.
const CHOICES_MAX: usize = 20;

impl Office {
    /// Adds a customer, or changes the contact of a known one. Returns its number and its stored name.
    pub async fn save_customer(&self, name: &str, contact: &str) -> anyhow::Result<(i64, String)> {
        let new_name = customer_name(name)?;
        check_contact(contact).rejecting("contact")?;
        let mut transaction = self.write().await?;
        let name = match sales::find_customer(&mut transaction, CustomerKey::Name(name)).await? {
            Some(same) if same.contact == contact => return Ok((same.id, same.name)),
            Some(known) => known.name,
            None => new_name,
        };
        let id = sales::upsert_customer(&mut transaction, &name, contact).await?;
        transaction.commit().await?;
        Ok((id, name))
    }

    /// Fails if the name or the external id is in use.
    pub async fn add_customer(
        &self,
        name: &str,
        contact: &str,
        external_id: Option<&str>,
    ) -> anyhow::Result<Customer> {
        let name = &customer_name(name)?;
        check_contact(contact).rejecting("contact")?;
        let external_id = external_id.map(parse_external_id).transpose()?;
        let mut transaction = self.write().await?;
        if self.first_result(&mut transaction).await?.is_some() {
            return sales::customer(&mut transaction, CustomerKey::Name(name)).await;
        }
        names::check_customer_is_new(&mut transaction, name, None).await?;
        let external_id = external_id.as_deref();
        let customer =
            sales::upsert_linked_customer(&mut transaction, name, contact, external_id).await?;
        self.commit(transaction).await?;
        Ok(customer)
    }

    /// Values that are stored already raise no event, so a CRM may send all of them each night.
    pub async fn change_customer(
        &self,
        id: i64,
        change: CustomerChange,
    ) -> anyhow::Result<Customer> {
        let new_name = change.name.as_deref().map(customer_name).transpose()?;
        change.contact.as_deref().map_or(Ok(()), check_contact).rejecting("contact")?;
        let external_id =
            change.external_id.map(|id| id.as_deref().map(parse_external_id).transpose());
        let external_id = external_id.transpose()?;
        let mut transaction = self.write().await?;
        let old = sales::customer(&mut transaction, CustomerKey::Id(id)).await?;
        if self.first_result(&mut transaction).await?.is_some() {
            return Ok(old);
        }
        self.check_shown(
            &old.fingerprint()?,
            "the customer has changed since you opened the form",
        )?;
        let new_name = new_name.filter(|_| change.name.as_ref() != Some(&old.name));
        let name = new_name.as_deref().unwrap_or(&old.name);
        let contact = change.contact.as_deref().unwrap_or(&old.contact);
        let external_id = external_id.as_ref().unwrap_or(&old.external_id).as_deref();
        if name != old.name {
            sales::rename_customer(&mut transaction, &old, name).await?;
        }
        if contact != old.contact || external_id != old.external_id.as_deref() {
            sales::upsert_linked_customer(&mut transaction, name, contact, external_id).await?;
        }
        let customer = sales::customer(&mut transaction, CustomerKey::Id(id)).await?;
        self.commit(transaction).await?;
        Ok(customer)
    }

    pub async fn rename_customer(&self, from: &str, to: &str) -> anyhow::Result<()> {
        let to = &parse_name("the new name", to).rejecting("name")?;
        let mut transaction = self.write().await?;
        let renaming = Activity::CustomerRenamed { from: from.into(), to: to.into() };
        let customer = match sales::customer(&mut transaction, CustomerKey::Name(from)).await {
            Err(_) if events::has_happened(&mut transaction, &renaming).await? => return Ok(()),
            found => found?,
        };
        if customer.name != *to {
            sales::rename_customer(&mut transaction, &customer, to).await?;
        }
        transaction.commit().await
    }

    pub async fn customer(&self, id: i64) -> anyhow::Result<Customer> {
        sales::customer(&mut *self.store.read().await?, CustomerKey::Id(id)).await
    }

    pub async fn customer_page(
        &self,
        filter: CustomerFilter,
        page: PageRequest<i64>,
    ) -> anyhow::Result<ListPage<Customer, i64>> {
        sales::customer_page(&mut *self.store.read().await?, filter, page).await
    }

    /// Returns the name of each customer, and whom to call there.
    pub async fn customers(&self) -> anyhow::Result<Vec<(String, String)>> {
        sales::customers(&mut *self.store.read().await?).await
    }

    /// Adds an installation, and returns its number. For a legacy installation, `legacy` has its
    /// reference in the former licensing system, and the licenses that it has there.
    pub async fn add_installation(
        &self,
        customer: &str,
        name: &str,
        legacy: Option<&OrderRequest>,
    ) -> anyhow::Result<i64> {
        let reference = legacy.map(|order| name_key(&order.reference));
        let owner =
            sales::customer(&mut *self.store.read().await?, CustomerKey::Name(customer)).await?;
        let is_same = |known: &Installation| {
            known.customer_id == owner.id
                && name_key(&known.name) == name_key(name)
                && known.legacy.as_deref().map(name_key) == reference
        };
        if let Some(same) = self.installations().await?.into_iter().find(is_same) {
            return Ok(same.id);
        }
        Ok(self.add_installation_for(CustomerKey::Name(customer), name, legacy).await?.id)
    }

    /// Like [`Self::add_installation`], but also finds the customer by number.
    pub async fn add_installation_for(
        &self,
        customer: CustomerKey<'_>,
        name: &str,
        legacy: Option<&OrderRequest>,
    ) -> anyhow::Result<Installation> {
        let name = &installation_name(name)?;
        let mut transaction = self.write().await?;
        if let Some(first) = self.first_result(&mut transaction).await? {
            let id = first.installation.context("the event names no installation")?;
            return sales::installation(&mut transaction, id).await;
        }
        let legacy = match legacy {
            Some(order) => Some(order.in_stored_spelling(&mut transaction).await?),
            None => None,
        };
        let reference = legacy.as_ref().map(|order| order.reference.as_str());
        let customer = sales::customer(&mut transaction, customer).await?;
        let id =
            sales::add_installation(&mut transaction, &customer.name, name, reference, today()?)
                .await?;
        if let Some(order) = &legacy {
            store_order(&mut transaction, id, order).await?;
        }
        let installation = sales::installation(&mut transaction, id).await?;
        self.commit(transaction).await?;
        Ok(installation)
    }

    /// Moves an installation to another customer, or renames it. `None` keeps the current value.
    pub async fn change_installation(
        &self,
        id: i64,
        customer: Option<CustomerKey<'_>>,
        name: Option<&str>,
    ) -> anyhow::Result<Installation> {
        let name = name.map(installation_name).transpose()?;
        let mut transaction = self.write().await?;
        let old = sales::installation(&mut transaction, id).await?;
        if self.first_result(&mut transaction).await?.is_some() {
            return Ok(old);
        }
        let message = "the installation was moved or renamed since you opened the form";
        self.check_shown(&old.names_fingerprint()?, message)?;
        let customer =
            sales::customer(&mut transaction, customer.unwrap_or(CustomerKey::Id(old.customer_id)))
                .await?;
        let name = name.as_deref().unwrap_or(&old.name);
        if customer.id != old.customer_id || name != old.name {
            owners::change(&mut transaction, &old, &customer, name).await?;
        }
        let installation = sales::installation(&mut transaction, id).await?;
        self.commit(transaction).await?;
        Ok(installation)
    }

    /// Names the features of an order that no customer has yet. Call this before the order is stored.
    pub async fn feature_warnings(
        &self,
        order: Option<&OrderRequest>,
    ) -> anyhow::Result<Vec<String>> {
        let Some(order) = order else { return Ok(Vec::new()) };
        let sets = apply_order(&[], &order.changes, today()?).unwrap_or_default();
        Ok(describe_new_features(&sales::features(&mut *self.store.read().await?).await?, &sets))
    }

    /// Warns of another customer whose name differs only in accents, spaces or punctuation.
    pub async fn duplicate_warning(&self, name: &str) -> anyhow::Result<Option<String>> {
        let letters =
            |name: &str| search_key(name).replace(|sign: char| !sign.is_alphanumeric(), "");
        let (mut snapshot, own_letters) = (self.store.read().await?, letters(name));
        let own =
            sales::find_customer(&mut snapshot, CustomerKey::Name(name)).await?.map(|it| it.id);
        let similar =
            names::customers_where(&mut snapshot, |it| letters(it) == own_letters).await?;
        Ok(similar.iter().find(|(id, _)| Some(*id) != own).map(|(_, other)| {
            format!(
                "another customer is called {}: if both are one, move the installations there",
                quoted(other)
            )
        }))
    }

    pub async fn installation_page(
        &self,
        filter: InstallationFilter,
        page: PageRequest<i64>,
    ) -> anyhow::Result<ListPage<Installation, i64>> {
        sales::installation_page(&mut *self.store.read().await?, filter, page).await
    }

    pub async fn installations(&self) -> anyhow::Result<Vec<Installation>> {
        sales::installations(&mut *self.store.read().await?).await
    }

    /// Returns the number of the one installation that `search` means: its number, the id of one
    /// of its clusters, or a part of its customer's name.
    pub async fn find_installation(&self, search: &str) -> anyhow::Result<i64> {
        let search = search.trim();
        if let Ok(cluster) = search.parse::<ClusterId>() {
            return Ok(clusters::get(&mut *self.store.read().await?, cluster).await?.installation);
        }
        if let Ok(number) = search.parse() {
            return Ok(number);
        }
        let (part, whole) = (search_key(search), name_key(search));
        let mut found = self.installations().await?;
        found.retain(|installation| search_key(&installation.customer).contains(&part));
        if found.iter().any(|installation| name_key(&installation.customer) == whole) {
            found.retain(|installation| name_key(&installation.customer) == whole);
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

    pub async fn issue_code(
        &self,
        installation: i64,
        kind: CodeKind,
    ) -> anyhow::Result<IssuedCode> {
        let mut transaction = self.write().await?;
        let installation = sales::installation(&mut transaction, installation).await?;
        let earlier = codes::valid(&mut transaction, installation.id).await?;
        let clusters = clusters::of_installation(&mut transaction, installation.id).await?;
        let is_spare = kind == CodeKind::Spare;
        let is_repeat = self.first_result(&mut transaction).await?.is_some();
        let code = if is_repeat {
            let message = "the code from this form is used, expired or replaced";
            let code = self.first_code(&mut transaction).await?;
            code.ok_or_else(|| Conflict.of("fingerprint", message))?
        } else {
            self.check_shown(
                &codes_fingerprint(&mut transaction, installation.id, is_spare).await?,
                "a code was made, or a cluster has enrolled, since you opened the form",
            )?;
            let code = self.new_code()?;
            codes::add(&mut transaction, installation.id, kind, &code).await?;
            code
        };
        self.commit(transaction).await?;
        Ok(IssuedCode {
            code,
            installation,
            endangered_cluster: clusters.into_iter().find(|cluster| !cluster.is_retired),
            voids_earlier_code: !is_repeat && earlier.iter().any(|code| code.is_spare == is_spare),
            had_spare_code: earlier.iter().any(|code| code.is_spare),
        })
    }
}

impl Customer {
    /// What a form for [`Office::change_customer`] has shown.
    pub fn fingerprint(&self) -> anyhow::Result<String> {
        fingerprint(self)
    }
}

impl Installation {
    /// What a form for [`Office::change_installation`] has shown.
    pub fn names_fingerprint(&self) -> anyhow::Result<String> {
        fingerprint(&(self.customer_id, &self.customer, &self.name))
    }
}

/// What a form for [`Office::issue_code`] has shown: the code and the cluster that a new code replaces.
pub async fn codes_fingerprint(
    connection: &mut Connection,
    installation: i64,
    is_spare: bool,
) -> anyhow::Result<String> {
    let cluster = sales::installation(connection, installation).await?.cluster;
    let count = codes::count(connection, installation, is_spare).await?;
    fingerprint(&(cluster.map(|id| id.to_string()), count))
}

fn customer_name(typed: &str) -> Result<String, Rejection> {
    parse_name("the customer's name", typed).rejecting("name")
}

fn installation_name(typed: &str) -> Result<String, Rejection> {
    parse_name("the installation's name", typed).rejecting("name")
}

/// Unlike in a name, its case counts, because it does in some systems.
fn parse_external_id(typed: &str) -> Result<String, Rejection> {
    parse_name("the external id", typed).rejecting("external_id")
}
