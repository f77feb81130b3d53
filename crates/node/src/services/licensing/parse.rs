//! Converts the engines' wire format to the core's types, and back.

use leasehold_core::desk::message::{
    Answer, CheckoutItem, Denial, Fault, FeatureUnits, FeatureWork, Reason, Usage,
};
use leasehold_core::entitlement::Date;
use leasehold_core::id::{ClientId, FeatureId, RequestId};
use leasehold_core::limits::{
    COUNT_PER_REPORT_MAX, ITEMS_PER_CALL_MAX, SDK_VERSION_BYTES_MAX, WORK_PER_REPORT_MAX,
};
use leasehold_core::time::Moment;
use leasehold_proto::v1;
use tonic::{Extensions, Status};

use crate::actors::desk::{Checkin, ClientName, NamedClient, Renewal};
use crate::tls::{PeerInfo, Role};

/// The client that sent a request: the name in its certificate, or else its address.
pub(crate) fn client_of(extensions: &Extensions) -> ClientId {
    extensions.get::<PeerInfo>().map_or_else(ClientId::default, PeerInfo::client)
}

/// The client with its name, which only operators see.
pub(crate) fn named_client_of(extensions: &Extensions) -> NamedClient {
    let name = extensions.get::<PeerInfo>().map(ClientName::of);
    NamedClient { id: client_of(extensions), name }
}

/// The client that presents a receipt. An administrator may present any client's receipt.
pub(crate) fn bearer_of(extensions: &Extensions) -> ClientId {
    let identity = extensions.get::<PeerInfo>().and_then(|peer| peer.identity.as_ref());
    let is_admin = identity.is_some_and(|identity| identity.has_any(&[Role::Admin]));
    if is_admin { ClientId::ANYONE } else { client_of(extensions) }
}

/// Checks the fields that checkout, renewal and check-in requests have in common.
pub(crate) fn require_valid(
    items: usize,
    engine_instance: &[u8],
    sdk_version: &str,
) -> Result<(), Status> {
    if items == 0 || items > ITEMS_PER_CALL_MAX {
        return Err(Status::invalid_argument(format!(
            "items: {items} were sent, expected 1 to {ITEMS_PER_CALL_MAX}; split the request"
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
pub(crate) fn checkout_item(
    item: v1::CheckoutItem,
    client: ClientId,
) -> Result<CheckoutItem, Denial> {
    let request = <[u8; 16]>::try_from(&item.request_id[..]);
    let request = request.map_err(|_| Fault::of("request_id", "16 random bytes"))?;
    let engine_build = match item.engine_build_date.as_str() {
        "" => None,
        text => {
            let day = text.parse::<Date>();
            Some(day.map_err(|_| Fault::of("engine_build_date", "a day such as 2026-11-25"))?)
        }
    };
    let lines = item.lines.into_iter().enumerate().map(|(index, line)| {
        let feature = line.feature.parse::<FeatureId>();
        let expected = "a name such as asr.tier1, of a-z 0-9 - _ and dots, at most 64 bytes";
        let feature = feature.map_err(|_| Fault::of("feature", expected).in_line(index))?;
        Ok(FeatureUnits { feature, units: line.units })
    });
    Ok(CheckoutItem {
        request: RequestId(request),
        client,
        lines: lines.collect::<Result<_, Denial>>()?,
        wait_ms: item.wait_ms,
        engine_build,
    })
}

pub(crate) fn renewal(item: v1::RenewItem, by: ClientId) -> Result<Renewal, Denial> {
    let v1::RenewItem { receipt, age_ms, overrun_ms, usage } = item;
    Ok(Renewal { by, receipt, age_ms, usage: Usage { work: work(usage)?, overrun_ms } })
}

pub(crate) fn checkin(item: v1::CheckinItem, by: ClientId) -> Result<Checkin, Denial> {
    let v1::CheckinItem { receipt, usage, overrun_ms } = item;
    Ok(Checkin { by, receipt, usage: Usage { work: work(usage)?, overrun_ms } })
}

pub(crate) fn work(reported: Vec<v1::FeatureUsage>) -> Result<Vec<FeatureWork>, Denial> {
    if reported.len() > WORK_PER_REPORT_MAX {
        return Err(
            Fault::of("usage", "at most one entry for each of the checkout's features").into()
        );
    }
    let work = reported.into_iter().map(|done| {
        let v1::FeatureUsage { feature, recognitions, syntheses, cpa_results } = done;
        if [recognitions, syntheses, cpa_results].iter().any(|count| *count > COUNT_PER_REPORT_MAX)
        {
            return Err(Fault::of("usage", "counts up to 1000000").into());
        }
        // No receipt contains a malformed feature name, so this work would not be counted anyway.
        let feature = feature.parse().ok();
        Ok(feature.map(|feature| FeatureWork { feature, recognitions, syntheses, cpa_results }))
    });
    work.filter_map(Result::transpose).collect()
}

pub(crate) fn checkout_answer(
    answer: Answer,
    now: Moment,
    takes_reports: bool,
) -> v1::CheckoutAnswer {
    use v1::checkout_answer::Answer as Wire;
    let wire = match answer {
        Answer::Granted { receipt, life } => Wire::Granted(v1::Granted {
            receipt: receipt.into(),
            valid_for_ms: life.valid_for_ms(now),
            takes_reports,
        }),
        other @ (Answer::Renewed { .. }
        | Answer::Accepted
        | Answer::Denied(_)
        | Answer::HandOver(_)) => Wire::Denied(denied(denial_of(other))),
    };
    v1::CheckoutAnswer { answer: Some(wire) }
}

pub(crate) fn renew_answer(answer: Answer, now: Moment) -> v1::RenewAnswer {
    use v1::renew_answer::Answer as Wire;
    let wire = match answer {
        Answer::Renewed { receipt, life } => Wire::Renewed(v1::Renewed {
            receipt: receipt.unwrap_or_default().into(),
            valid_for_ms: life.valid_for_ms(now),
        }),
        other @ (Answer::Granted { .. }
        | Answer::Accepted
        | Answer::Denied(_)
        | Answer::HandOver(_)) => Wire::Denied(denied(denial_of(other))),
    };
    v1::RenewAnswer { answer: Some(wire) }
}

pub(crate) fn checkin_answer(answer: Answer) -> v1::CheckinAnswer {
    use v1::checkin_answer::Answer as Wire;
    let wire = match answer {
        Answer::Accepted => Wire::Accepted(v1::Accepted {}),
        other @ (Answer::Granted { .. }
        | Answer::Renewed { .. }
        | Answer::Denied(_)
        | Answer::HandOver(_)) => Wire::Denied(denied(denial_of(other))),
    };
    v1::CheckinAnswer { answer: Some(wire) }
}

fn denial_of(answer: Answer) -> Denial {
    match answer {
        Answer::Denied(denial) => denial,
        // Any other answer would be a bug in the desk. `NotReady` makes the engine ask again.
        Answer::Granted { .. }
        | Answer::Renewed { .. }
        | Answer::Accepted
        | Answer::HandOver(_) => Reason::NotReady.into(),
    }
}

fn denied(denial: Denial) -> v1::Denied {
    v1::Denied {
        reason: wire_reason(denial.reason).into(),
        retry_after_ms: denial.retry_after_ms,
        feature: denial.feature.map(String::from).unwrap_or_default(),
        units_in_use: denial.units_in_use,
        units_entitled: denial.units_entitled,
        units_frozen: denial.units_frozen,
        field: denial.fault.map(|fault| fault.path()).unwrap_or_default(),
        expected: denial.fault.map(|fault| fault.expected.to_owned()).unwrap_or_default(),
    }
}

pub(crate) fn wire_reason(reason: Reason) -> v1::Reason {
    match reason {
        Reason::Exhausted => v1::Reason::Exhausted,
        Reason::Quota => v1::Reason::Quota,
        Reason::NoEntitlement => v1::Reason::NoEntitlement,
        Reason::NotEntitled => v1::Reason::NotEntitled,
        Reason::ContractEnded => v1::Reason::ContractEnded,
        Reason::MaintenanceEnded => v1::Reason::MaintenanceEnded,
        Reason::ContactLapsed => v1::Reason::ContactLapsed,
        Reason::CutOff => v1::Reason::CutOff,
        Reason::Draining => v1::Reason::Draining,
        Reason::Quarantined => v1::Reason::Quarantined,
        Reason::NotReady => v1::Reason::NotReady,
        Reason::ReceiptInvalid => v1::Reason::ReceiptInvalid,
        Reason::ReceiptExpired => v1::Reason::ReceiptExpired,
        Reason::RequestReused => v1::Reason::RequestReused,
        Reason::BadRequest => v1::Reason::BadRequest,
    }
}
