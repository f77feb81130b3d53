//! Operations on orders. [`crate::contracts::issuer`] computes the license sets after an order, and
//! [`crate::contracts::effects`] what the customer gains and loses. The cluster gets its new entitlement in the
//! reply to its next report.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{bail, ensure};
use ed25519_dalek::SigningKey;
use leasehold_types::entitlement::{Date, Entitlement, InvalidEntitlement, LicenseSet};
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use leasehold_types::names::FeatureId;

use super::Office;
use super::delivery::{Delivery, arrange_delivery, delivery_to, next_report};
use super::paid_twice::order_warnings;
use super::submission::fingerprint;
use crate::calendar::today;
use crate::contracts::effects::{
    describe_new_features, describe_other_changes, maintenance_losses, renewal_losses, unit_changes,
};
use crate::contracts::issuer::{self, OrderChange};
use crate::contracts::shortfalls::shortfalls;
use crate::contracts::undo::{SoldTerms, undo_order, undone_references};
use crate::event::{AsText, ClusterFlag, Notice};
use crate::paging::{ListPage, PageRequest};
use crate::rejection::RejectionKind::{Conflict, Invalid};
use crate::rejection::{Rejecting as _, Rejection, TermConflict};
use crate::store::sales::{self, Installation, NewOrder, Order};
use crate::store::{Connection, WriteTransaction, clusters, codes, flags, names, reports};
use crate::text::{check_name, choose_spelling, name_key, parse_name, quoted};

#[derive(Clone)]
pub struct OrderRequest {
    /// The vendor's own order number, which must be unique.
    pub reference: String,
    pub changes: Vec<OrderChange>,
    pub contact_days: Option<u32>,
    /// The customer for whom the sets were written, if their file says that.
    pub customer: Option<String>,
}

/// What an order would do. It has passed all checks.
pub struct OrderPreview {
    pub lines: Vec<PreviewLine>,
    /// The texts of the lines that take units away.
    pub losses: Vec<String>,
    /// A digest of what the installation has before and after the order.
    pub fingerprint: String,
    /// The sets after the order.
    pub sets: Vec<LicenseSet>,
}

/// `Display` gives the line for the command line and the API, which indent changes and losses.
#[derive(Debug)]
pub enum PreviewLine {
    /// Names the installation.
    Heading(String),
    Change(String),
    Loss(String),
    Warning(String),
}

impl fmt::Display for PreviewLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Heading(text) | Self::Warning(text) => f.write_str(text),
            Self::Change(text) | Self::Loss(text) => write!(f, "  {text}"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct OrderConditions<'a> {
    /// If a person has confirmed a preview, the order must still do exactly that. Without one, it
    /// applies to the current sets, so that scripts can place orders concurrently.
    pub fingerprint: Option<&'a str>,
    pub accepts_losses: bool,
    /// Whether an order that was placed before gets its first result, instead of an error.
    pub may_repeat: bool,
}

pub struct PlacedOrder {
    pub serial: u64,
    pub delivery: Delivery,
    /// The order was placed before, and nothing has changed now.
    pub is_repeat: bool,
    /// The lines of the preview about burst use, or for a repeated order that it was undone.
    pub warnings: Vec<String>,
}

/// The license sets of an installation before and after an order.
pub(super) struct OrderPlan {
    installation: Installation,
    before: Vec<LicenseSet>,
    after: Vec<LicenseSet>,
    contact_days_after: u32,
    today: Date,
}

impl Office {
    pub async fn orders(&self, installation: i64) -> anyhow::Result<Vec<Order>> {
        sales::orders(&mut *self.store.read().await?, installation).await
    }

    pub async fn order_page(
        &self,
        installation: i64,
        page: PageRequest<i64>,
    ) -> anyhow::Result<ListPage<Order, i64>> {
        let mut snapshot = self.store.read().await?;
        let installation = sales::installation(&mut snapshot, installation).await?;
        sales::order_page(&mut snapshot, installation.id, page).await
    }

    pub async fn preview_order(
        &self,
        installation: i64,
        request: &OrderRequest,
    ) -> anyhow::Result<OrderPreview> {
        let mut snapshot = self.store.read().await?;
        let request = &request.in_stored_spelling(&mut snapshot).await?;
        let plan = plan(&mut snapshot, installation, request).await?;
        let mut lines = plan.describe(&sales::features(&mut snapshot).await?);
        lines.extend(
            plan.burst_warnings(&mut snapshot).await?.into_iter().map(PreviewLine::Warning),
        );
        Ok(OrderPreview {
            lines,
            losses: plan.losses(),
            fingerprint: plan.fingerprint()?,
            sets: plan.after,
        })
    }

    pub async fn place_order(
        &self,
        installation: i64,
        request: &OrderRequest,
        conditions: OrderConditions<'_>,
    ) -> anyhow::Result<PlacedOrder> {
        let mut transaction = self.write().await?;
        let request = &request.in_stored_spelling(&mut transaction).await?;
        let reference = &request.reference;
        if conditions.may_repeat
            && let Some(first) = sales::find_order(&mut transaction, reference).await?
            && let Some((delivery, cluster)) = &first.delivery
        {
            request.check_repeats(installation, &first)?;
            let mut delivery = Delivery::from_parts(delivery, *cluster)?;
            if let Delivery::Migration(code) = &mut delivery {
                *code = self.first_code(&mut transaction).await?;
            } else if let Delivery::NextReport(cluster) = delivery {
                delivery = next_report(&mut transaction, cluster).await?;
            }
            let orders = sales::orders(&mut transaction, installation).await?;
            let undone = undone_references(&orders).contains(reference.as_str()).then(|| {
                format!(
                    "order {} was undone since: to place it again, use a new reference",
                    quoted(reference)
                )
            });
            let warnings = Vec::from_iter(undone);
            return Ok(PlacedOrder { serial: first.serial, delivery, is_repeat: true, warnings });
        }
        let (plan, serial) = store_order(&mut transaction, installation, request).await?;
        plan.check(conditions)?;
        let warnings = plan.burst_warnings(&mut transaction).await?;
        let delivery = if request.changes == [OrderChange::End] {
            codes::void_all(&mut transaction, installation).await?;
            // The end also reaches a retired cluster.
            delivery_to(&mut transaction, plan.installation.cluster).await?
        } else {
            arrange_delivery(&mut transaction, &plan.installation, self.new_code()?).await?
        };
        sales::set_delivery(&mut transaction, reference, delivery.to_parts()).await?;
        transaction.commit().await?;
        Ok(PlacedOrder { serial, delivery, is_repeat: false, warnings })
    }
}

impl OrderRequest {
    /// The same order, with its references as they are stored, or will be.
    pub(super) async fn in_stored_spelling(
        &self,
        connection: &mut Connection,
    ) -> anyhow::Result<Self> {
        let new = parse_name("the reference", &self.reference).rejecting("reference")?;
        let stored = names::references_like(connection, &self.reference).await?;
        let reference = choose_spelling("reference", &self.reference, stored)?.unwrap_or(new);
        let mut request = Self { reference, ..self.clone() };
        if let [OrderChange::Undo(undone)] = &mut request.changes[..] {
            let stored = names::references_like(connection, undone).await?;
            if let Some(stored) = choose_spelling("undo", undone, stored)? {
                *undone = stored;
            }
        }
        Ok(request)
    }

    fn check_repeats(&self, installation: i64, first: &Order) -> Result<(), Rejection> {
        let difference = if first.installation != installation {
            format!("for installation {}", first.installation)
        } else if first.changes != self.changes
            || (first.contact_days != self.contact_days
                && !matches!(self.changes[..], [OrderChange::Undo(_)]))
        {
            "with other content".to_owned()
        } else {
            return Ok(());
        };
        let order = quoted(&self.reference);
        let message =
            format!("there is an order {order} already, {difference}: use a new reference");
        Err(Conflict.of("reference", message))
    }

    fn check_customer(&self, installation: &Installation) -> Result<(), Rejection> {
        // Releases up to 0.2.0 stored any name.
        check_name("the customer's name", &installation.customer).map_err(|error| {
            Conflict
                .of("customer", error.to_string())
                .hint("run `license-node customer rename` first")
        })?;
        if let Some(customer) = &self.customer
            && name_key(customer) != name_key(&installation.customer)
        {
            let message = format!(
                "the sets are for {}, but installation {} belongs to {}: check the number, or \
                 correct `customer` in the file",
                quoted(customer),
                installation.id,
                quoted(&installation.customer)
            );
            return Err(Conflict.of("sets", message));
        }
        Ok(())
    }

    /// An order for units or dates names a contract, so the error must say which term is in the way.
    fn reject(&self, error: &InvalidEntitlement, sets: &[LicenseSet]) -> Rejection {
        let field = self.field_of(error);
        let term = |name| sets.iter().find(|set| set.name == name);
        if let InvalidEntitlement::Units { set, feature, units, max } = error
            && let Some(set) = term(set.clone()).filter(|_| field == "units")
        {
            let term = issuer::describe_term(set);
            let message = format!(
                "in {term}, {feature} with units = {units} is out of range: expected 1 to {max}"
            );
            return Invalid
                .of(field, message)
                .in_term(TermConflict::Units(feature.clone()))
                .hint("to change that term alone, use --sets");
        }
        if let InvalidEntitlement::EndBeforeStart { set, starts, contract_end } = error
            && let Some(set) = term(set.clone()).filter(|_| field == "renew")
        {
            let message = format!(
                "the last term of {} starts on {starts}, so it can't end on {contract_end}",
                set.contract_name()
            );
            return Invalid
                .of(field, message)
                .in_term(TermConflict::EndBeforeStart)
                .hint("to end an earlier term, use --sets");
        }
        Invalid.of(field, error.to_string())
    }

    /// Returns the part of the order that has made its entitlement invalid.
    fn field_of(&self, error: &InvalidEntitlement) -> &'static str {
        if matches!(error, InvalidEntitlement::ContactDays { .. }) {
            return "contact_days";
        }
        let field = self.changes.iter().find_map(|change| match change {
            OrderChange::Units { feature: changed, .. } => {
                matches!(error, InvalidEntitlement::Units { feature, .. } if feature == changed)
                    .then_some("units")
            }
            OrderChange::Renew { .. } => {
                matches!(error, InvalidEntitlement::EndBeforeStart { .. }).then_some("renew")
            }
            OrderChange::Put(_)
            | OrderChange::Remove(_)
            | OrderChange::RenewAll(_)
            | OrderChange::Undo(_)
            | OrderChange::End => None,
        });
        field.unwrap_or("sets")
    }
}

/// Checks and stores an order. Returns what it does, and the serial of the new entitlement.
pub(super) async fn store_order(
    transaction: &mut WriteTransaction,
    installation: i64,
    request: &OrderRequest,
) -> anyhow::Result<(OrderPlan, u64)> {
    let plan = plan(transaction, installation, request).await?;
    let order =
        NewOrder {
            reference: &request.reference,
            changes: &request.changes,
            resulting_sets: &plan.after,
            issued: plan.today,
            contact_days: request.contact_days.or(Some(plan.contact_days_after)
                .filter(|days| *days != plan.installation.contact_days)),
        };
    let serial = sales::place_order(transaction, &plan.installation, order).await?;
    Ok((plan, serial))
}

async fn plan(
    connection: &mut Connection,
    id: i64,
    request: &OrderRequest,
) -> anyhow::Result<OrderPlan> {
    let reference = &request.reference;
    if let Some(Order { installation, .. }) = sales::find_order(connection, reference).await? {
        let message = format!(
            "there is an order {} already, for installation {installation}: an order is placed once",
            quoted(reference)
        );
        bail!(Conflict.of("reference", message));
    }
    let installation = sales::installation(connection, id).await?;
    request.check_customer(&installation)?;
    let today = today()?;
    // An entitlement needs a cluster id, so an id of zeros stands in until a cluster enrolls.
    let cluster = installation.cluster.unwrap_or_default();
    let current = sales::entitlement(connection, &installation, cluster).await?;
    let terms = SoldTerms { sets: current.sets.clone(), contact_days: current.contact_days };
    let SoldTerms { sets, contact_days } =
        terms_after(connection, &installation, request, &terms).await?;
    let next =
        Entitlement { serial: current.serial + 1, issued: today, contact_days, sets, ..current };
    next.validate().map_err(|error| request.reject(&error, &next.sets))?;
    check_cluster_reads(connection, &next).await?;
    // The size doesn't depend on the key.
    let bytes = next.sign(&SigningKey::from_bytes(&[0; 32])).len();
    if bytes > ENTITLEMENT_BYTES_MAX {
        let message = format!(
            "the entitlement would have {bytes} bytes: clusters accept {ENTITLEMENT_BYTES_MAX}"
        );
        return Err(Invalid.of("sets", message).into());
    }
    Ok(OrderPlan {
        installation,
        before: current.sets,
        after: next.sets,
        contact_days_after: next.contact_days,
        today,
    })
}

async fn terms_after(
    connection: &mut Connection,
    installation: &Installation,
    request: &OrderRequest,
    current: &SoldTerms,
) -> anyhow::Result<SoldTerms> {
    let is_single = request.changes.len() == 1 && request.contact_days.is_none();
    for change in &request.changes {
        match change {
            OrderChange::Undo(reference) => {
                ensure!(
                    is_single,
                    Invalid.of("undo", "an order that undoes another can change nothing else")
                );
                let orders = sales::orders(connection, installation.id).await?;
                return undo_order(&orders, reference, current, today()?);
            }
            OrderChange::End => ensure!(
                is_single,
                Invalid.of("end", "an order that ends an installation can change nothing else")
            ),
            OrderChange::Put(_)
            | OrderChange::Remove(_)
            | OrderChange::Units { .. }
            | OrderChange::Renew { .. }
            | OrderChange::RenewAll(_) => {}
        }
    }
    if request.changes.iter().any(|change| matches!(change, OrderChange::Units { .. }))
        && let Some(cluster) = installation.cluster
        && flags::of_cluster(connection, cluster).await?.contains(&ClusterFlag::OrdersRecovered)
    {
        let notice =
            Notice::FlagRaised { cluster: AsText(cluster), flag: ClusterFlag::OrdersRecovered };
        bail!(Conflict.of("units", notice.to_string()));
    }
    Ok(SoldTerms {
        sets: issuer::apply_order(&current.sets, &request.changes, today()?)?,
        contact_days: request.contact_days.unwrap_or(current.contact_days),
    })
}

/// A cluster that rejects this entitlement would miss all later orders, too.
async fn check_cluster_reads(
    connection: &mut Connection,
    next: &Entitlement,
) -> anyhow::Result<()> {
    let cluster = next.cluster;
    if next.required_parser() > 1
        && clusters::find(connection, cluster).await?.is_some_and(|known| !known.is_retired)
        && let Some(report) = reports::newest(connection, cluster).await?
        && report.reads.entitlement < next.required_parser()
    {
        let message = format!(
            "cluster {cluster} is too old for an unlimited autonomy or a burst set: ask the customer to finish an \
             upgrade to Leasehold 0.4 and to send a report, or order without them"
        );
        bail!(Conflict.of("sets", message));
    }
    Ok(())
}

impl OrderPlan {
    fn check(&self, conditions: OrderConditions<'_>) -> anyhow::Result<()> {
        if let Some(seen) = conditions.fingerprint {
            let id = self.installation.id;
            let message = format!(
                "installation {id} has changed meanwhile, or the preview was of another order: \
                 look at a new preview, and place the order again"
            );
            ensure!(seen == self.fingerprint()?, Conflict.of("fingerprint", message));
        }
        if !conditions.accepts_losses
            && let [first, others @ ..] = &self.losses()[..]
        {
            let more = if others.is_empty() { "" } else { "; the preview lists more" };
            let message =
                format!("the order takes units away, so you must accept its losses: {first}{more}");
            bail!(Conflict.of("accept_losses", message).hint("add --accept-losses"));
        }
        Ok(())
    }

    async fn burst_warnings(&self, connection: &mut Connection) -> anyhow::Result<Vec<String>> {
        order_warnings(connection, &self.installation, [&self.before, &self.after]).await
    }

    fn fingerprint(&self) -> anyhow::Result<String> {
        let Self { installation, before, after, contact_days_after, .. } = self;
        let Installation { id, customer_id, contact_days, .. } = installation;
        fingerprint(&(id, customer_id, before, contact_days, after, contact_days_after))
    }

    fn losses(&self) -> Vec<String> {
        let changes = unit_changes(&self.before, &self.after, self.today);
        let losses = changes.iter().filter(|change| change.is_loss()).map(ToString::to_string);
        losses.chain(self.indirect_losses()).collect()
    }

    fn indirect_losses(&self) -> Vec<String> {
        [renewal_losses, maintenance_losses]
            .map(|find| find(&self.before, &self.after, self.today))
            .concat()
    }

    /// Returns the lines of the preview: what changes, what stays behind, and which features no customer has yet.
    fn describe(&self, existing_features: &BTreeSet<FeatureId>) -> Vec<PreviewLine> {
        use PreviewLine::{Change, Heading, Loss, Warning};
        let Self { installation, before, after, contact_days_after: days, today } = self;
        let mut lines = vec![Heading(format!("{}, {}:", installation.customer, installation.name))];
        lines.extend(unit_changes(before, after, *today).iter().map(|change| {
            if change.is_loss() { Loss(change.to_string()) } else { Change(change.to_string()) }
        }));
        lines.extend(self.indirect_losses().into_iter().map(Loss));
        lines.extend(describe_other_changes(before, after).into_iter().map(Change));
        if *days != installation.contact_days {
            let before = installation.contact_days;
            lines.push(Change(format!("days without contact to the vendor: {before} → {days}")));
        }
        let has_only_heading = lines.len() == 1;
        if has_only_heading {
            lines.push(Change("nothing changes".to_owned()));
        }
        lines.extend(shortfalls(before, after, *today).into_iter().map(Warning));
        if let Some(legacy) = &installation.legacy {
            lines.push(Warning(format!("the legacy licenses of {legacy} stay as they are: to get this order, the customer must migrate")));
        }
        lines.extend(describe_new_features(existing_features, after).into_iter().map(Warning));
        lines
    }
}
