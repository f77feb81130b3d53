//! Converts between the messages of the gRPC API and those of the grantor.

use leasehold_client::state_machine::{ReportAnswer, RpcAnswers, RpcItems};
use leasehold_grantor::message::{CheckoutItem, GrantorResponse};
use leasehold_grantor::{EngineSlot, Grantor, ReportedFailure};
use leasehold_ledger::id::{ClientId, RequestId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_machines::EngineRequest;
use leasehold_messages::{Denial, DenialKind, FeatureUnits};
use leasehold_wire::v1;

use leasehold_machines::commands::parse;

pub(super) const CLIENT: ClientId = ClientId(1);

pub(crate) type EncodeAnswers = fn(Vec<GrantorResponse>, Moment) -> RpcAnswers;

const REASONS: [(DenialKind, v1::Reason); 15] = [
    (DenialKind::Exhausted, v1::Reason::Exhausted),
    (DenialKind::Quota, v1::Reason::Quota),
    (DenialKind::NoEntitlement, v1::Reason::NoEntitlement),
    (DenialKind::NotEntitled, v1::Reason::NotEntitled),
    (DenialKind::ContractEnded, v1::Reason::ContractEnded),
    (DenialKind::MaintenanceEnded, v1::Reason::MaintenanceEnded),
    (DenialKind::ContactLapsed, v1::Reason::ContactLapsed),
    (DenialKind::CutOff, v1::Reason::CutOff),
    (DenialKind::Draining, v1::Reason::Draining),
    (DenialKind::Quarantined, v1::Reason::Quarantined),
    (DenialKind::NotReady, v1::Reason::NotReady),
    (DenialKind::ReceiptInvalid, v1::Reason::ReceiptInvalid),
    (DenialKind::ReceiptExpired, v1::Reason::ReceiptExpired),
    (DenialKind::RequestReused, v1::Reason::RequestReused),
    (DenialKind::BadRequest, v1::Reason::BadRequest),
];

/// The items of an RPC as the grantor takes them. `checkout` decodes what a checkout asks for.
pub(crate) fn decode_items(
    items: &RpcItems,
    checkout: impl Fn(&v1::CheckoutItem) -> CheckoutItem,
) -> Vec<EngineRequest> {
    let checkout = |sent: &v1::CheckoutItem| match &sent.replaced_receipt[..] {
        [] => EngineRequest::Checkout(checkout(sent)),
        receipt => EngineRequest::Replace { item: checkout(sent), receipt: receipt.to_vec() },
    };
    let renewal = |sent: &v1::RenewItem| {
        let (receipt, age_ms, uncounted_ms) =
            (sent.receipt.to_vec(), sent.age_ms, sent.uncounted_ms);
        if sent.is_last {
            EngineRequest::LastRenewal { receipt, age_ms, uncounted_ms }
        } else {
            EngineRequest::Renew { receipt, age_ms, uncounted_ms }
        }
    };
    let checkin = |sent: &v1::CheckinItem| match &sent.unanswered_request_id[..] {
        [] => {
            EngineRequest::Checkin { receipt: sent.receipt.to_vec(), is_unbroken: sent.is_unbroken }
        }
        request => EngineRequest::Unanswered {
            request: decode_request_id(request),
            kept_receipt: sent.kept_receipt.to_vec(),
        },
    };
    match items {
        RpcItems::Checkout(items) => items.iter().map(checkout).collect(),
        RpcItems::Renew(items) => items.iter().map(renewal).collect(),
        RpcItems::Checkin(items) => items.iter().map(checkin).collect(),
        RpcItems::Health | RpcItems::Report { .. } => Vec::new(),
    }
}

pub(crate) fn decode_item(item: &v1::CheckoutItem) -> CheckoutItem {
    CheckoutItem {
        request: decode_request_id(&item.request_id),
        client: CLIENT,
        lines: item.lines.iter().map(decode_line).collect(),
        wait_ms: item.wait_ms,
        engine_build: None,
        is_optional: false,
        tenant: item.tenant.parse().ok(),
        engine: EngineSlot::default(),
    }
}

pub(super) fn decode_failure(failure: &v1::EngineFailure) -> ReportedFailure {
    let request = decode_request_id(&failure.request_id);
    let known = REASONS.into_iter().find(|(_, reason)| *reason == failure.reason());
    let reason = known.map(|(kind, _)| kind);
    let age_ms = failure.age_ms;
    if failure.lapsed_receipt.is_empty() {
        let lines = failure.lines.iter().map(decode_line).collect();
        ReportedFailure::GaveUp { request, lines, reason, age_ms }
    } else {
        let receipt = failure.lapsed_receipt.to_vec();
        ReportedFailure::Lapsed { receipt, replacement: request, reason, age_ms }
    }
}

/// `None`: the RPC has no items for the grantor.
pub(crate) fn encoder(items: &RpcItems) -> Option<EncodeAnswers> {
    let encode: EncodeAnswers = match items {
        RpcItems::Checkout(_) => |answers, now| {
            RpcAnswers::Checkout(
                answers.into_iter().map(|answer| encode_checkout(answer, now)).collect(),
            )
        },
        RpcItems::Renew(_) => |answers, now| {
            RpcAnswers::Renew(
                answers.into_iter().map(|answer| encode_renewal(answer, now)).collect(),
            )
        },
        RpcItems::Checkin(_) => {
            |answers, _| RpcAnswers::Checkin(answers.iter().map(encode_checkin).collect())
        }
        RpcItems::Health | RpcItems::Report { .. } => return None,
    };
    Some(encode)
}

/// Answers a health check or a report. These engines report only overruns, and the simulated nodes bill none.
pub(crate) fn answer_without_items(items: &RpcItems, grantor: &Grantor, now: Now) -> RpcAnswers {
    if matches!(items, RpcItems::Health) {
        return RpcAnswers::Health { is_serving: grantor.would_grant(now) };
    }
    let response = v1::ReportResponse { uncounted: Vec::new(), next_after_ms: 10_000 };
    RpcAnswers::Report(ReportAnswer::Counted(response))
}

fn decode_request_id(bytes: &[u8]) -> RequestId {
    RequestId(bytes.try_into().unwrap_or_default())
}

fn decode_line(line: &v1::CheckoutLine) -> FeatureUnits {
    FeatureUnits { feature: parse(&line.feature), units: line.units }
}

fn encode_checkout(answer: GrantorResponse, now: Moment) -> v1::CheckoutAnswer {
    use v1::checkout_answer::Answer as Wire;
    let answer = if let GrantorResponse::Granted { receipt, lifetime } = answer {
        let valid_for_ms = lifetime.valid_for_ms(now);
        Wire::Granted(v1::Granted { receipt: receipt.into(), valid_for_ms })
    } else {
        Wire::Denied(encode_denial(&answer))
    };
    v1::CheckoutAnswer { answer: Some(answer) }
}

fn encode_renewal(answer: GrantorResponse, now: Moment) -> v1::RenewAnswer {
    use v1::renew_answer::Answer as Wire;
    let answer = if let GrantorResponse::Renewed { receipt, lifetime } = answer {
        let valid_for_ms = lifetime.valid_for_ms(now);
        let receipt = receipt.unwrap_or_default().into();
        Wire::Renewed(v1::Renewed { receipt, valid_for_ms })
    } else {
        Wire::Denied(encode_denial(&answer))
    };
    v1::RenewAnswer { answer: Some(answer) }
}

fn encode_checkin(answer: &GrantorResponse) -> v1::CheckinAnswer {
    use v1::checkin_answer::Answer as Wire;
    let is_accepted = *answer == GrantorResponse::Accepted;
    let answer = if is_accepted {
        Wire::Accepted(v1::Accepted {})
    } else {
        Wire::Denied(encode_denial(answer))
    };
    v1::CheckinAnswer { answer: Some(answer) }
}

fn encode_denial(answer: &GrantorResponse) -> v1::Denied {
    let not_ready = Denial::from(DenialKind::NotReady);
    let denial = if let GrantorResponse::Denied(denial) = answer { denial } else { &not_ready };
    let known = REASONS.into_iter().find(|(kind, _)| *kind == denial.reason);
    let (_, reason) = known.expect("each kind of denial has a reason");
    let retry_after_ms = denial.retry_after_ms;
    v1::Denied { reason: reason.into(), retry_after_ms, ..v1::Denied::default() }
}
