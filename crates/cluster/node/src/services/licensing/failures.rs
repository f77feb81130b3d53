//! The gRPC service by which engines report the callers that they gave up, and the licenses that
//! lapsed. The grantor adds them to its activity log.

use leasehold_grantor::ReportedFailure;
use leasehold_ledger::id::RequestId;
use leasehold_messages::{DenialKind, FeatureUnits};
use leasehold_wire::v1;
use leasehold_wire::v1::failures_server::Failures;
use tonic::{Request, Response, Status};

use super::parse::{named_client_of, require_valid};
use super::{LicensingService, ask_error_to_status};

#[tonic::async_trait]
impl Failures for LicensingService {
    async fn report_failures(
        &self,
        request: Request<v1::ReportFailuresRequest>,
    ) -> Result<Response<v1::ReportFailuresResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let v1::ReportFailuresRequest { failures, engine_instance, sdk_version, has_omissions } =
            request;
        require_valid(failures.len(), &engine_instance, &sdk_version)?;
        let client = named_client_of(&extensions, &engine_instance, sdk_version, None);
        let mut failures =
            failures.into_iter().map(parse_failure).collect::<Result<Vec<_>, _>>()?;
        failures.extend(has_omissions.then_some(ReportedFailure::Omitted));
        self.grantor.record_failures(client, failures).await.map_err(ask_error_to_status)?;
        Ok(Response::new(v1::ReportFailuresResponse {}))
    }
}

fn parse_failure(failure: v1::EngineFailure) -> Result<ReportedFailure, Status> {
    let reason = parse_reason(failure.reason());
    let v1::EngineFailure { request_id, lines, lapsed_receipt, age_ms, .. } = failure;
    let request = <[u8; 16]>::try_from(&request_id[..]).map(RequestId);
    let request =
        request.map_err(|_| Status::invalid_argument("request_id: expected 16 random bytes"))?;
    if !lapsed_receipt.is_empty() {
        let receipt = lapsed_receipt.into();
        return Ok(ReportedFailure::Lapsed { receipt, replacement: request, reason, age_ms });
    }
    // The caller went without a license even if the engine misspelled its feature.
    let lines = lines.into_iter().filter_map(|line| {
        Some(FeatureUnits { feature: line.feature.parse().ok()?, units: line.units })
    });
    Ok(ReportedFailure::GaveUp { request, lines: lines.collect(), reason, age_ms })
}

fn parse_reason(reason: v1::Reason) -> Option<DenialKind> {
    Some(match reason {
        v1::Reason::Unspecified => return None,
        v1::Reason::Exhausted => DenialKind::Exhausted,
        v1::Reason::Quota => DenialKind::Quota,
        v1::Reason::NoEntitlement => DenialKind::NoEntitlement,
        v1::Reason::NotEntitled => DenialKind::NotEntitled,
        v1::Reason::ContractEnded => DenialKind::ContractEnded,
        v1::Reason::MaintenanceEnded => DenialKind::MaintenanceEnded,
        v1::Reason::ContactLapsed => DenialKind::ContactLapsed,
        v1::Reason::CutOff => DenialKind::CutOff,
        v1::Reason::Draining => DenialKind::Draining,
        v1::Reason::Quarantined => DenialKind::Quarantined,
        v1::Reason::NotReady => DenialKind::NotReady,
        v1::Reason::ReceiptInvalid => DenialKind::ReceiptInvalid,
        v1::Reason::ReceiptExpired => DenialKind::ReceiptExpired,
        v1::Reason::RequestReused => DenialKind::RequestReused,
        v1::Reason::BadRequest => DenialKind::BadRequest,
    })
}
