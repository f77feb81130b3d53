//! The API's handlers for orders. An order's reference is its idempotency key.

use anyhow::{bail, ensure};
use axum::response::IntoResponse as _;
use leasehold_office::calendar::timestamp;
use leasehold_office::contracts::issuer::OrderChange;
use leasehold_office::contracts::renewals::RenewalOfAll;
use leasehold_office::contracts::written_sets;
use leasehold_office::event::AsText;
use leasehold_office::operations::delivery::Delivery;
use leasehold_office::operations::orders::{
    OrderConditions, OrderPreview, OrderRequest, PlacedOrder,
};
use leasehold_office::rejection::RejectionKind::Invalid;
use leasehold_office::store::sales::Order;
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::names::{FeatureId, SetName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Answer, ApiRequest, created, list_page, ok, with_warnings};

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OrderBody {
    reference: String,
    #[serde(default, with = "leasehold_office::contracts::written_sets")]
    sets: Vec<LicenseSet>,
    #[serde(default)]
    units: Vec<UnitsBody>,
    #[serde(default)]
    renew: Vec<RenewalBody>,
    #[serde(skip_serializing_if = "Option::is_none")]
    renew_all: Option<RenewalOfAll>,
    #[serde(default)]
    remove: Vec<SetName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    undo: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    end: bool,
    contact_days: Option<u32>,
    #[serde(default, skip_serializing)]
    accept_losses: bool,
    #[serde(skip_serializing)]
    fingerprint: Option<String>,
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with set, feature and delta")]
struct UnitsBody {
    set: SetName,
    feature: FeatureId,
    delta: i64,
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with set and the new dates")]
struct RenewalBody {
    set: SetName,
    contract_end: Option<Date>,
    maintenance_until: Option<Date>,
}

const NO_DATES: &str = "a renewal moves dates: add contract_end, maintenance_until or both";

pub(super) async fn preview(request: ApiRequest) -> Answer {
    let order = request.json::<OrderBody>()?.to_request()?;
    let OrderPreview { lines, losses, fingerprint, sets } =
        request.office.preview_order(request.required("installation")?, &order).await?;
    let lines = Vec::from_iter(lines.iter().map(ToString::to_string));
    let sets = written_sets::to_json(&sets);
    Ok(ok(json!({ "lines": lines, "losses": losses, "fingerprint": fingerprint, "sets": sets })))
}

pub(super) async fn place(request: ApiRequest) -> Answer {
    let installation = request.required("installation")?;
    let body: OrderBody = request.json()?;
    let conditions = OrderConditions {
        fingerprint: body.fingerprint.as_deref(),
        accepts_losses: body.accept_losses,
        may_repeat: true,
    };
    let PlacedOrder { serial, delivery, is_repeat, warnings } =
        request.office.place_order(installation, &body.to_request()?, conditions).await?;
    let (name, cluster) = delivery.to_parts();
    let code = if let Delivery::Migration(code) = delivery { code } else { None };
    let placed = json!({
        "reference": body.reference,
        "installation": installation,
        "serial": serial,
        "delivery": name,
        "cluster": cluster.map(AsText),
        "code": code.map(AsText),
    });
    let answer = created(with_warnings(placed, warnings));
    Ok((is_repeat.then_some([("idempotent-replayed", "true")]), answer).into_response())
}

pub(super) async fn list(request: ApiRequest) -> Answer {
    let installation = request.required("installation")?;
    let page = request.office.order_page(installation, request.page()?).await?;
    let orders: Vec<_> = page.items.into_iter().map(order_json).collect::<anyhow::Result<_>>()?;
    Ok(list_page(orders.into_iter(), page.next))
}

impl OrderBody {
    /// The changes have the same sequence as in `license-node order place`.
    fn to_request(&self) -> anyhow::Result<OrderRequest> {
        let mut changes: Vec<_> = self.sets.iter().cloned().map(OrderChange::Put).collect();
        for UnitsBody { set, feature, delta } in self.units.iter().cloned() {
            changes.push(OrderChange::Units { set, feature, delta });
        }
        for (index, renewal) in self.renew.iter().cloned().enumerate() {
            let RenewalBody { set, contract_end, maintenance_until } = renewal;
            if contract_end.or(maintenance_until).is_none() {
                bail!(Invalid.of(&format!("renew[{index}]"), NO_DATES));
            }
            changes.push(OrderChange::Renew { set, contract_end, maintenance_until });
        }
        if let Some(renewal) = self.renew_all.clone() {
            ensure!(
                renewal.contract_end.or(renewal.maintenance_until).is_some(),
                Invalid.of("renew_all", NO_DATES)
            );
            changes.push(OrderChange::RenewAll(renewal));
        }
        changes.extend(self.remove.iter().cloned().map(OrderChange::Remove));
        changes.extend(self.undo.clone().map(OrderChange::Undo));
        changes.extend(self.end.then_some(OrderChange::End));
        let contact_days = self.contact_days;
        let message = "the order changes nothing: give sets, units, renew, remove or contact_days";
        ensure!(!changes.is_empty() || contact_days.is_some(), Invalid.of("sets", message));
        let reference = self.reference.clone();
        Ok(OrderRequest { reference, changes, contact_days, customer: None })
    }
}

/// A stored order looks like its request.
fn order_json(order: Order) -> anyhow::Result<Value> {
    let description = order.describe()?;
    let Order { reference, contact_days, changes, serial, placed_at, .. } = order;
    let mut body = OrderBody { reference, contact_days, ..OrderBody::default() };
    for change in changes {
        match change {
            OrderChange::Put(set) => body.sets.push(set),
            OrderChange::Undo(reference) => body.undo = Some(reference),
            OrderChange::End => body.end = true,
            OrderChange::Remove(set) => body.remove.push(set),
            OrderChange::Units { set, feature, delta } => {
                body.units.push(UnitsBody { set, feature, delta });
            }
            OrderChange::Renew { set, contract_end, maintenance_until } => {
                body.renew.push(RenewalBody { set, contract_end, maintenance_until });
            }
            OrderChange::RenewAll(renewal) => body.renew_all = Some(renewal),
        }
    }
    let mut document = json!(body);
    document["serial"] = serial.into();
    document["placed_at"] = json!(timestamp(placed_at));
    document["description"] = description.into();
    Ok(document)
}
