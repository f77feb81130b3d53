//! Validates the protobuf requests of engines (the licensed programs), converts them to the types
//! of `crates/rules`, and converts back the answers of the grantor (the actor that grants license
//! units). The licensing service calls this.
//!
//! An engine that checks out units gets a *receipt*: an authenticated token that names the licensed
//! features. The engine presents the receipt to renew or end the checkout, and to report its usage.
//!
//! A request has many items. A malformed item gets a [`Denial`] of its own, while a malformed
//! common field fails the whole request with a gRPC status.

use leasehold_grantor::EngineSlot;
use leasehold_grantor::message::{CheckoutItem, EngineUsage, FeatureWork, GrantorResponse};
use leasehold_ledger::id::{ClientId, EngineId, FeatureId, RequestId, SiteName};
use leasehold_ledger::policy::PolicyRule;
use leasehold_ledger::time::Moment;
use leasehold_messages::{Cause, Denial, DenialKind, FeatureUnits, InvalidRequestField};
use leasehold_transport::{PeerInfo, Role};
use leasehold_types::entitlement::Date;
use leasehold_types::limits::{
    COUNT_PER_REPORT_MAX, ITEMS_PER_REQUEST_MAX, SDK_VERSION_BYTES_MAX, WORK_PER_REPORT_MAX,
};
use leasehold_wire::v1;
use tonic::{Extensions, Status};

use crate::actors::grantor::{Checkin, EngineDetails, NamedClient, NewCheckout, Renewal};

/// The client that sent a request: the name in its certificate, or else its address.
pub(crate) fn client_of(extensions: &Extensions) -> ClientId {
    extensions.get::<PeerInfo>().map_or_else(ClientId::default, PeerInfo::client)
}

/// The client with its process, which only operators see.
pub(crate) fn named_client_of(
    extensions: &Extensions,
    engine_instance: &[u8],
    sdk_version: String,
    site: Option<SiteName>,
) -> NamedClient {
    let engine = extensions.get::<PeerInfo>().map(|peer| EngineDetails {
        identity: peer.identity.clone(),
        address: peer.address.ip().to_canonical(),
        instance: engine_instance.try_into().ok().map(EngineId),
        sdk_version,
        site,
    });
    NamedClient { id: client_of(extensions), engine }
}

/// The identity that a presented receipt is checked against. If a receipt was issued to a client
/// with a name in its certificate, only that client may present it. An administrator gets
/// [`ClientId::ANYONE`], which matches the receipts of all clients.
pub(crate) fn bearer_of(extensions: &Extensions) -> ClientId {
    let identity = extensions.get::<PeerInfo>().and_then(|peer| peer.identity.as_ref());
    let is_admin = identity.is_some_and(|identity| identity.has_any_role(&[Role::Admin]));
    if is_admin { ClientId::ANYONE } else { client_of(extensions) }
}

/// Checks the fields that checkout, renewal and check-in requests have in common.
pub(crate) fn require_valid(
    item_count: usize,
    engine_instance: &[u8],
    sdk_version: &str,
) -> Result<(), Status> {
    if item_count == 0 || item_count > ITEMS_PER_REQUEST_MAX {
        return Err(Status::invalid_argument(format!(
            "items: {item_count} were sent, expected 1 to {ITEMS_PER_REQUEST_MAX}; split the request"
        )));
    }
    if !matches!(engine_instance.len(), 0 | 16) {
        return Err(Status::invalid_argument(format!(
            "engine_instance: {} bytes, expected 16 random bytes or none",
            engine_instance.len()
        )));
    }
    let is_version = |byte: u8| byte.is_ascii_alphanumeric() || b".+-".contains(&byte);
    if sdk_version.len() > SDK_VERSION_BYTES_MAX || !sdk_version.bytes().all(is_version) {
        return Err(Status::invalid_argument(format!(
            "sdk_version: expected at most {SDK_VERSION_BYTES_MAX} of 0-9 A-Z a-z . + -"
        )));
    }
    Ok(())
}

/// Reads one item. If it is malformed, returns the denial that says why.
pub(crate) fn parse_checkout_item(
    item: v1::CheckoutItem,
    client: ClientId,
) -> Result<NewCheckout, Denial> {
    let request = <[u8; 16]>::try_from(&item.request_id[..]);
    let request = request.map_err(|_| InvalidRequestField::new("request_id", "16 random bytes"))?;
    let engine_build = parse_build_date(&item.engine_build_date)?;
    // Each line asks for units of one feature.
    let lines = item.lines.into_iter().enumerate().map(|(index, line)| {
        let feature = line.feature.parse::<FeatureId>();
        let expected = "a name such as asr.tier1, of a-z 0-9 - _ and dots, at most 64 bytes";
        let feature =
            feature.map_err(|_| InvalidRequestField::new("feature", expected).in_line(index))?;
        Ok(FeatureUnits { feature, units: line.units })
    });
    let parsed = CheckoutItem {
        request: RequestId(request),
        client,
        // The grantor actor fills this in.
        engine: EngineSlot::default(),
        lines: lines.collect::<Result<_, Denial>>()?,
        wait_ms: item.wait_ms,
        engine_build,
        is_optional: item.is_optional && item.replaced_receipt.is_empty(),
        // No policy can declare a malformed name, so it counts as none, like any undeclared one.
        tenant: Some(item.tenant)
            .filter(|name| !name.is_empty())
            .and_then(|name| name.parse().ok()),
    };
    Ok(NewCheckout { item: parsed, replaced_receipt: item.replaced_receipt })
}

/// `None` if the engine has sent no date.
pub(crate) fn parse_build_date(text: &str) -> Result<Option<Date>, InvalidRequestField> {
    if text.is_empty() {
        return Ok(None);
    }
    let invalid = |_| InvalidRequestField::new("engine_build_date", "a day such as 2026-11-25");
    text.parse::<Date>().map(Some).map_err(invalid)
}

/// Reads one renewal. `age_ms` is the receipt's age. `overrun_ms` is how long the engine has used
/// the features without a valid checkout.
pub(crate) fn parse_renewal(item: v1::RenewItem, bearer: ClientId) -> Result<Renewal, Denial> {
    let v1::RenewItem { receipt, age_ms, overrun_ms, usage, is_last, uncounted_ms } = item;
    require_no_usage(&usage)?;
    if is_last && overrun_ms > 0 {
        return Err(InvalidRequestField::new("overrun_ms", "0 in a last renewal").into());
    }
    Ok(Renewal {
        bearer,
        receipt,
        age_ms,
        is_last,
        usage: EngineUsage { overrun_ms, uncounted_ms },
    })
}

pub(crate) fn parse_checkin(item: v1::CheckinItem, bearer: ClientId) -> Result<Checkin, Denial> {
    let v1::CheckinItem {
        receipt,
        usage,
        overrun_ms,
        is_unbroken,
        unanswered_request_id,
        kept_receipt,
    } = item;
    require_no_usage(&usage)?;
    if unanswered_request_id.is_empty() {
        let usage = EngineUsage { overrun_ms, uncounted_ms: 0 };
        return Ok(Checkin::Receipt { bearer, receipt, is_unbroken, usage });
    }
    let request = unanswered_request_id[..]
        .try_into()
        .map_err(|_| InvalidRequestField::new("unanswered_request_id", "16 bytes"))?;
    Ok(Checkin::Unanswered { bearer, request: RequestId(request), kept_receipt })
}

/// Only `Report` counts work. An engine discards the work of an item that succeeds, so ignoring the
/// field would lose billed work. The denial ends no checkout, and the request's other items succeed.
fn require_no_usage(usage: &[v1::FeatureUsage]) -> Result<(), InvalidRequestField> {
    if usage.is_empty() {
        return Ok(());
    }
    Err(InvalidRequestField::new("usage", "none: send work with Report, or upgrade the SDK"))
}

/// Parses the usage that an engine reports for the features of one checkout. For each feature, a
/// [`FeatureWork`] has the number of speech recognitions, speech syntheses, and results of call
/// progress analysis (CPA).
pub(crate) fn parse_usage(reported: Vec<v1::FeatureUsage>) -> Result<Vec<FeatureWork>, Denial> {
    if reported.len() > WORK_PER_REPORT_MAX {
        return Err(InvalidRequestField::new(
            "usage",
            "at most one entry for each of the checkout's features",
        )
        .into());
    }
    let work = reported.into_iter().map(|usage| {
        let v1::FeatureUsage { feature, recognitions, syntheses, cpa_results } = usage;
        if [recognitions, syntheses, cpa_results].iter().any(|count| *count > COUNT_PER_REPORT_MAX)
        {
            return Err(InvalidRequestField::new("usage", "counts up to 1000000").into());
        }
        // Skip an entry with a malformed feature name. Usage is counted only for the features in
        // the receipt, and all of those have valid names.
        let feature = feature.parse().ok();
        Ok(feature.map(|feature| FeatureWork { feature, recognitions, syntheses, cpa_results }))
    });
    work.filter_map(Result::transpose).collect()
}

pub(crate) fn wire_checkout_answer(
    answer: GrantorResponse,
    now: Moment,
    max_lifetime_ms: u64,
) -> v1::CheckoutAnswer {
    use v1::checkout_answer::Answer as Wire;
    let wire = match answer {
        GrantorResponse::Granted { receipt, lifetime } => Wire::Granted(v1::Granted {
            receipt: receipt.into(),
            valid_for_ms: lifetime.valid_for_ms(now).min(max_lifetime_ms),
        }),
        other @ (GrantorResponse::Renewed { .. }
        | GrantorResponse::Accepted
        | GrantorResponse::Denied(_)
        | GrantorResponse::HandOver(_)) => Wire::Denied(wire_denial(into_denial(other))),
    };
    v1::CheckoutAnswer { answer: Some(wire) }
}

pub(crate) fn wire_renew_answer(
    answer: GrantorResponse,
    now: Moment,
    max_lifetime_ms: u64,
) -> v1::RenewAnswer {
    use v1::renew_answer::Answer as Wire;
    let wire = match answer {
        GrantorResponse::Renewed { receipt, lifetime } => Wire::Renewed(v1::Renewed {
            receipt: receipt.unwrap_or_default().into(),
            valid_for_ms: lifetime.valid_for_ms(now).min(max_lifetime_ms),
        }),
        other @ (GrantorResponse::Granted { .. }
        | GrantorResponse::Accepted
        | GrantorResponse::Denied(_)
        | GrantorResponse::HandOver(_)) => Wire::Denied(wire_denial(into_denial(other))),
    };
    v1::RenewAnswer { answer: Some(wire) }
}

pub(crate) fn wire_checkin_answer(answer: GrantorResponse) -> v1::CheckinAnswer {
    use v1::checkin_answer::Answer as Wire;
    let wire = match answer {
        GrantorResponse::Accepted => Wire::Accepted(v1::Accepted {}),
        other @ (GrantorResponse::Granted { .. }
        | GrantorResponse::Renewed { .. }
        | GrantorResponse::Denied(_)
        | GrantorResponse::HandOver(_)) => Wire::Denied(wire_denial(into_denial(other))),
    };
    v1::CheckinAnswer { answer: Some(wire) }
}

/// The denial in an answer that is not the success that the request expects.
fn into_denial(answer: GrantorResponse) -> Denial {
    match answer {
        GrantorResponse::Denied(denial) => denial,
        // These answers belong to another kind of request, which would be a bug in the grantor.
        // `NotReady` makes the engine retry.
        GrantorResponse::Granted { .. }
        | GrantorResponse::Renewed { .. }
        | GrantorResponse::Accepted
        | GrantorResponse::HandOver(_) => DenialKind::NotReady.into(),
    }
}

pub(crate) fn wire_denial(denial: Denial) -> v1::Denied {
    v1::Denied {
        reason: wire_reason(denial.reason).into(),
        retry_after_ms: denial.retry_after_ms,
        feature: denial.feature.map(String::from).unwrap_or_default(),
        units_in_use: denial.units_in_use,
        units_entitled: denial.units_entitled,
        units_frozen: denial.units_frozen,
        field: denial.invalid_field.map(|invalid| invalid.path()).unwrap_or_default(),
        expected: denial
            .invalid_field
            .map(|invalid| invalid.expected.to_owned())
            .unwrap_or_default(),
        rule: wire_rule(denial.rule).into(),
        cause: wire_cause(Some(denial.reason), denial.cause).into(),
    }
}

#[must_use]
pub fn wire_cause(reason: Option<DenialKind>, cause: Option<Cause>) -> v1::DenialCause {
    let is_not_entitled = reason == Some(DenialKind::NotEntitled);
    match cause {
        None => v1::DenialCause::Unspecified,
        Some(Cause::AllInUse) if is_not_entitled => v1::DenialCause::StandbyOrOtherSite,
        Some(Cause::TooFew) if is_not_entitled => v1::DenialCause::AboveEntitlement,
        Some(Cause::TooFew) if reason == Some(DenialKind::Quota) => v1::DenialCause::AboveCap,
        Some(Cause::AllInUse) => v1::DenialCause::AllInUse,
        Some(Cause::TooFew) => v1::DenialCause::TooFew,
        Some(Cause::Frozen) => v1::DenialCause::Frozen,
        Some(Cause::Cap) => v1::DenialCause::Cap,
        Some(Cause::ContractEnded) => v1::DenialCause::ContractEnded,
        Some(Cause::NoLeader) => v1::DenialCause::NoLeader,
    }
}

#[must_use]
pub fn wire_rule(rule: Option<PolicyRule>) -> v1::PolicyRule {
    match rule {
        None => v1::PolicyRule::Unspecified,
        Some(PolicyRule::CapReached) => v1::PolicyRule::CapReached,
        Some(PolicyRule::TenantNotAllowed) => v1::PolicyRule::TenantNotAllowed,
        Some(PolicyRule::FeatureNotAllowed) => v1::PolicyRule::FeatureNotAllowed,
        Some(PolicyRule::ReservedForOthers) => v1::PolicyRule::ReservedForOthers,
        Some(PolicyRule::Evicted) => v1::PolicyRule::Evicted,
        Some(PolicyRule::TooOld) => v1::PolicyRule::TooOld,
    }
}

#[must_use]
pub fn wire_reason(reason: DenialKind) -> v1::Reason {
    match reason {
        DenialKind::Exhausted => v1::Reason::Exhausted,
        DenialKind::Quota => v1::Reason::Quota,
        DenialKind::NoEntitlement => v1::Reason::NoEntitlement,
        DenialKind::NotEntitled => v1::Reason::NotEntitled,
        DenialKind::ContractEnded => v1::Reason::ContractEnded,
        DenialKind::MaintenanceEnded => v1::Reason::MaintenanceEnded,
        DenialKind::ContactLapsed => v1::Reason::ContactLapsed,
        DenialKind::CutOff => v1::Reason::CutOff,
        DenialKind::Draining => v1::Reason::Draining,
        DenialKind::Quarantined => v1::Reason::Quarantined,
        DenialKind::NotReady => v1::Reason::NotReady,
        DenialKind::ReceiptInvalid => v1::Reason::ReceiptInvalid,
        DenialKind::ReceiptExpired => v1::Reason::ReceiptExpired,
        DenialKind::RequestReused => v1::Reason::RequestReused,
        DenialKind::BadRequest => v1::Reason::BadRequest,
    }
}
