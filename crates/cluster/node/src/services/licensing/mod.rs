//! The gRPC service that engines (the licensed programs) call to check out, renew and check in
//! license units, and to report their usage.
//!
//! Each handler validates the request, passes its items to the grantor (the actor that grants
//! units), and converts the answers. A checkout comes with a *receipt*, which the engine presents
//! to renew or end it. The remaining lifetime of each checkout is computed last, when the response
//! is written.
//!
//! The handlers identify the sender in three ways:
//! * `client_of` is its id, for quotas and fair scheduling.
//! * `named_client_of` adds its name and process, which operators see next to its checkouts.
//! * `bearer_of` is the id that its receipts are checked against. This is the client's id, except
//!   for an administrator, who may present any client's receipt.

mod failures;
mod parse;
mod reports;
mod start_check;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Instant;

use leasehold_actor::AskError;
use leasehold_clock::Clock;
use leasehold_consensus::Consensus;
use leasehold_grantor::ReportedFailure;
use leasehold_history::calendar::Calendar;
use leasehold_ledger::id::{RequestId, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_transport::PeerInfo;
use leasehold_wire::v1;
use leasehold_wire::v1::licensing_server::Licensing;
use metrics::{Histogram, counter};
use parse::{
    bearer_of, client_of, named_client_of, parse_checkin, parse_checkout_item, parse_renewal,
    require_valid, wire_checkin_answer, wire_checkout_answer, wire_renew_answer,
};
use reports::UncountedWorkLog;
use tonic::{Request, Response, Status};

use crate::actors::grantor::GrantorHandle;
use crate::actors::journal::JournalHandle;
use crate::actors::node_context::NodeContext;
use crate::observations::Observations;
use crate::purpose::Purpose;

pub use parse::{wire_cause, wire_reason, wire_rule};

#[derive(Clone)]
pub struct LicensingService {
    grantor: GrantorHandle,
    /// Stores usage on this node's disk until it is added to the cluster's totals.
    journal: JournalHandle,
    /// Gives access to the ledger.
    consensus: Consensus,
    clock: Clock,
    observations: Observations,
    calendar: Calendar,
    purpose: Purpose,
    /// A development node may tell engines a shorter lifetime than their checkouts have, for quick tests.
    max_lifetime_ms: u64,
    /// Logs uncounted usage, once per feature name.
    uncounted_log: Arc<UncountedWorkLog>,
    checkout_duration: Histogram,
    renew_duration: Histogram,
    checkin_duration: Histogram,
}

impl LicensingService {
    #[must_use]
    pub fn new(context: NodeContext, clock: Clock, max_lifetime_ms: Option<u64>) -> Self {
        let NodeContext { grantor, journal, consensus, observations, calendar, purpose, .. } =
            context;
        let duration =
            |call| metrics::histogram!("leasehold_call_duration_seconds", "call" => call);
        Self {
            grantor,
            journal,
            consensus,
            clock,
            observations,
            calendar,
            purpose,
            max_lifetime_ms: max_lifetime_ms.unwrap_or(u64::MAX),
            uncounted_log: Arc::default(),
            checkout_duration: duration("checkout"),
            renew_duration: duration("renew"),
            checkin_duration: duration("checkin"),
        }
    }

    fn now(&self) -> Moment {
        Moment(self.clock.now())
    }

    /// Records that an engine at this site (data center) is alive. Returns the site if it is known.
    fn record_engine_site(&self, site: &str) -> Option<SiteName> {
        let is_known = |site: &str| {
            self.consensus
                .read(|replica| replica.ledger.sites().any(|(name, _)| name.as_str() == site))
        };
        self.observations.record_engine_site(self.now(), site, is_known)
    }
}

#[tonic::async_trait]
impl Licensing for LicensingService {
    async fn checkout(
        &self,
        request: Request<v1::CheckoutRequest>,
    ) -> Result<Response<v1::CheckoutResponse>, Status> {
        let started_at = Instant::now();
        let (_, extensions, request) = request.into_parts();
        require_valid(request.items.len(), &request.engine_instance, &request.sdk_version)?;
        // A call whose license has lapsed still runs.
        if extensions.get().is_some_and(PeerInfo::is_overloaded)
            && request.items.iter().all(|item| item.replaced_receipt.is_empty())
        {
            counter!("leasehold_limit_reached_total", "listener" => "engines", "limit" => "processor").increment(1);
            let answers = vec![overloaded_answer(); request.items.len()];
            return Ok(Response::new(v1::CheckoutResponse { answers }));
        }
        let site = self.record_engine_site(&request.site);
        let client =
            named_client_of(&extensions, &request.engine_instance, request.sdk_version, site);
        self.observations.record_engine_version(&request.engine_version);
        let mut malformed = Vec::new();
        let items = request.items.into_iter().map(|item| {
            let request = RequestId(item.request_id[..].try_into().unwrap_or_default());
            parse_checkout_item(item, client.id)
                .inspect_err(|_| malformed.push(ReportedFailure::Malformed { request }))
        });
        let items = items.collect();
        if !malformed.is_empty() {
            // This is only for operators, so a failure must not fail the other items.
            let _ = self.grantor.record_failures(client.clone(), malformed).await;
        }
        let answers = self.grantor.checkout(client, items).await.map_err(ask_error_to_status)?;
        let now = self.now();
        let answers = answers
            .into_iter()
            .map(|answer| wire_checkout_answer(answer, now, self.max_lifetime_ms))
            .collect();
        self.checkout_duration.record(started_at.elapsed());
        Ok(Response::new(v1::CheckoutResponse { answers }))
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        let started_at = Instant::now();
        let (_, extensions, request) = request.into_parts();
        require_valid(request.items.len(), &request.engine_instance, &request.sdk_version)?;
        let site = self.record_engine_site(&request.site);
        let client =
            named_client_of(&extensions, &request.engine_instance, request.sdk_version, site);
        let bearer = bearer_of(&extensions);
        self.observations.record_engine_version(&request.engine_version);
        self.uncounted_log.record_misplaced(request.items.iter().map(|item| &item.usage[..]));
        let items = request.items.into_iter().map(|item| parse_renewal(item, bearer)).collect();
        let answers = self.grantor.renew(client, items).await.map_err(ask_error_to_status)?;
        let now = self.now();
        let answers = answers
            .into_iter()
            .map(|answer| wire_renew_answer(answer, now, self.max_lifetime_ms))
            .collect();
        self.renew_duration.record(started_at.elapsed());
        Ok(Response::new(v1::RenewResponse { answers, uncounted: Vec::new() }))
    }

    async fn checkin(
        &self,
        request: Request<v1::CheckinRequest>,
    ) -> Result<Response<v1::CheckinResponse>, Status> {
        let started_at = Instant::now();
        let client = client_of(request.extensions());
        let bearer = bearer_of(request.extensions());
        let request = request.into_inner();
        require_valid(request.items.len(), &request.engine_instance, &request.sdk_version)?;
        self.uncounted_log.record_misplaced(request.items.iter().map(|item| &item.usage[..]));
        let items = request.items.into_iter().map(|item| parse_checkin(item, bearer)).collect();
        let answers = self.grantor.checkin(client, items).await.map_err(ask_error_to_status)?;
        let answers = answers.into_iter().map(wire_checkin_answer).collect();
        self.checkin_duration.record(started_at.elapsed());
        Ok(Response::new(v1::CheckinResponse { answers, uncounted: Vec::new() }))
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        let client = client_of(request.extensions());
        let bearer = bearer_of(request.extensions());
        self.store_report(client, bearer, request.into_inner()).await.map(Response::new)
    }

    /// Service discovery: the members that have announced an address for engines, except witnesses.
    async fn list_nodes(
        &self,
        _request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        let nodes = self.consensus.read(|replica| {
            let members =
                replica.ledger.nodes().filter(|(_, node)| !node.removed && !node.is_witness());
            let serving = members.filter_map(|(_, node)| {
                let address = node.announced.as_ref()?.engine_address.as_ref()?.to_string();
                Some(v1::EngineNode { address, site: node.site.to_string() })
            });
            serving.collect()
        });
        let is_development = self.purpose == Purpose::Development;
        let cluster =
            self.consensus.read(|replica| Some(replica.ledger.bootstrap_config()?.cluster));
        let cluster_id = cluster.map(|id| id.to_string()).unwrap_or_default();
        let clock_ms = self.consensus.read(|replica| replica.ledger.clock_ms());
        Ok(Response::new(v1::ListNodesResponse { nodes, is_development, cluster_id, clock_ms }))
    }
}

/// Leaves the node's processor time to renewals. The engine reports the caller if it gives up.
fn overloaded_answer() -> v1::CheckoutAnswer {
    let denied = v1::Denied {
        reason: v1::Reason::NotReady.into(),
        cause: v1::DenialCause::Overloaded.into(),
        retry_after_ms: 1_000,
        ..v1::Denied::default()
    };
    v1::CheckoutAnswer { answer: Some(v1::checkout_answer::Answer::Denied(denied)) }
}

/// The status of a request that failed as a whole. The file `licensing.proto` tells engines after
/// which status to send the request again, and to which node.
fn ask_error_to_status(error: AskError) -> Status {
    match error {
        AskError::Overloaded { .. } => Status::resource_exhausted(error.to_string()),
        AskError::Stopped { .. } => Status::unavailable(error.to_string()),
        AskError::TimedOut { .. } => Status::deadline_exceeded(error.to_string()),
    }
}
