//! The API's handlers for customers, installations and activation codes.

use std::num::NonZeroU16;

use anyhow::{bail, ensure};
use leasehold_office::contracts::issuer::OrderChange;
use leasehold_office::event::AsText;
use leasehold_office::operations::customers::CustomerChange;
use leasehold_office::operations::orders::OrderRequest;
use leasehold_office::rejection::Rejection;
use leasehold_office::rejection::RejectionKind::Invalid;
use leasehold_office::store::codes::{CodeKind, DEFAULT_VALID_DAYS};
use leasehold_office::store::sales::{CustomerFilter, CustomerKey, InstallationFilter};
use leasehold_types::entitlement::LicenseSet;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::{Answer, ApiRequest, created, list_page, ok, with_warnings};
use crate::json::{installation_json, overview_json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CustomerBody {
    name: String,
    #[serde(default)]
    contact: String,
    external_id: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct CustomerChangeBody {
    #[serde(deserialize_with = "present")]
    name: Option<String>,
    #[serde(deserialize_with = "present")]
    contact: Option<String>,
    #[serde(deserialize_with = "present")]
    external_id: Option<Option<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InstallationBody {
    customer_id: i64,
    name: String,
    legacy: Option<LegacyBody>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct InstallationChangeBody {
    #[serde(deserialize_with = "present")]
    customer_id: Option<i64>,
    #[serde(deserialize_with = "present")]
    name: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with reference and sets")]
struct LegacyBody {
    reference: String,
    #[serde(with = "leasehold_office::contracts::written_sets")]
    sets: Vec<LicenseSet>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CodeBody {
    #[serde(default)]
    spare: bool,
    days: Option<NonZeroU16>,
}

pub(super) async fn list(request: ApiRequest) -> Answer {
    let filter = CustomerFilter {
        name: request.optional("name")?,
        external_id: request.optional("external_id")?,
    };
    let page = request.office.customer_page(filter, request.page()?).await?;
    Ok(list_page(page.items.iter().map(|customer| json!(customer)), page.next))
}

pub(super) async fn add(request: ApiRequest) -> Answer {
    let CustomerBody { name, contact, external_id } = request.json()?;
    let warnings = Vec::from_iter(request.office.duplicate_warning(&name).await?);
    let customer = request.office.add_customer(&name, &contact, external_id.as_deref()).await?;
    Ok(created(with_warnings(json!(customer), warnings)))
}

pub(super) async fn show(request: ApiRequest) -> Answer {
    Ok(ok(request.office.customer(request.required("customer_id")?).await?))
}

pub(super) async fn change(request: ApiRequest) -> Answer {
    let CustomerChangeBody { name, contact, external_id } = request.json()?;
    let change = CustomerChange { name, contact, external_id };
    Ok(ok(request.office.change_customer(request.required("customer_id")?, change).await?))
}

pub(super) async fn list_installations(request: ApiRequest) -> Answer {
    let filter = InstallationFilter {
        customer: request.optional("customer_id")?,
        only_legacy: request.optional("legacy")?.unwrap_or(false),
    };
    let page = request.office.installation_page(filter, request.page()?).await?;
    Ok(list_page(page.items.iter().map(installation_json), page.next))
}

pub(super) async fn add_installation(request: ApiRequest) -> Answer {
    let InstallationBody { customer_id, name, legacy } = request.json()?;
    ensure!(
        legacy.as_ref().is_none_or(|legacy| !legacy.sets.is_empty()),
        Invalid.of("legacy.sets", "a legacy installation needs at least one set")
    );
    let legacy = legacy.map(|LegacyBody { reference, sets }| {
        let changes = sets.into_iter().map(OrderChange::Put).collect();
        OrderRequest { reference, changes, contact_days: None, customer: None }
    });
    let warnings = request.office.feature_warnings(legacy.as_ref()).await?;
    let customer = CustomerKey::Id(customer_id);
    let mut result = request.office.add_installation_for(customer, &name, legacy.as_ref()).await;
    if let Err(error) = &mut result
        && let Some(Rejection { field, .. }) = error.downcast_mut()
        && ["reference", "sets"].contains(&field.as_str())
    {
        field.insert_str(0, "legacy.");
    }
    Ok(created(with_warnings(installation_json(&result?), warnings)))
}

pub(super) async fn change_installation(request: ApiRequest) -> Answer {
    let InstallationChangeBody { customer_id, name } = request.json()?;
    let changed = request
        .office
        .change_installation(
            request.required("installation")?,
            customer_id.map(CustomerKey::Id),
            name.as_deref(),
        )
        .await?;
    Ok(ok(installation_json(&changed)))
}

pub(super) async fn show_installation(request: ApiRequest) -> Answer {
    let overview = request.office.overview(request.required("installation")?).await?;
    Ok(ok(overview_json(&overview)))
}

pub(super) async fn make_code(request: ApiRequest) -> Answer {
    let CodeBody { spare, days } = request.json()?;
    if spare && days.is_some() {
        bail!(Invalid.of("days", "a spare code doesn't expire: leave out days"));
    }
    let valid_days = days.map_or(DEFAULT_VALID_DAYS, NonZeroU16::get);
    let kind = if spare { CodeKind::Spare } else { CodeKind::Ordinary { valid_days } };
    let issued = request.office.issue_code(request.required("installation")?, kind).await?;
    Ok(created(json!({
        "code": issued.code.to_string(),
        "spare": spare,
        "days": (!spare).then_some(valid_days),
        "voids_earlier_code": issued.voids_earlier_code,
        "replaces_cluster": issued.endangered_cluster.map(|cluster| AsText(cluster.id)),
    })))
}

/// Keeps serde from taking `null` for a missing field.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}
