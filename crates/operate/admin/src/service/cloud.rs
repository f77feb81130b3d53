//! The `Cloud` gRPC service (`leasehold cloud`), with which operators manage the cluster's
//! connection to the vendor.
//!
//! A cluster enrolls once with an activation code. Then it regularly sends an encrypted usage
//! report and gets a reply; one such round is an *exchange*. The handlers here never contact the
//! vendor. They commit commands to the Raft log, and the vendor sync task on the leader acts on
//! them. For an air gap, operators export the report and import the reply as files.
//!
//! A *sealed* report or reply is an encrypted one. The cluster's *identity* is the key with which
//! it signs its reports. An *order* is a command together with the operator's name and reason.

use leasehold_ledger::cloud::command::{CloudCommand, FailedAttempt};
use leasehold_ledger::cloud::{
    ContactState, Enrollment, ExchangeOutcome, ExchangeRecord, ReportSeed,
};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{Secret, Url};
use leasehold_ledger::time::Moment;
use leasehold_ledger::usage::Series;
use leasehold_ledger::{Ledger, Replica};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::now;
use leasehold_node::purpose::Purpose;
use leasehold_node::random::random;
use leasehold_types::exchange::{ActivationCode, KeySet, Report};
use leasehold_types::limits::{CLOUD_URLS_MAX, KEY_SET_BYTES_MAX, SEALED_REPLY_BYTES_MAX};
use leasehold_wire::v1;
use leasehold_wire::v1::cloud_server::Cloud;
use leasehold_wire::v1::preview_change_request::Change;
use tonic::{Request, Response, Status};

use crate::service::changes;
use crate::service::not_bootstrapped;
use crate::service::orders::{carry_out, commit_with_retry, parse_order, wait_until_applied};
use crate::service::usage::ledger_with_journals;
use crate::service::vendor_file::to_utf8;

#[derive(Clone)]
pub struct CloudService {
    pub clock: leasehold_clock::Clock,
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Cloud for CloudService {
    async fn enrol(
        &self,
        request: Request<v1::EnrolRequest>,
    ) -> Result<Response<v1::EnrolResponse>, Status> {
        self.require_production()?;
        let v1::EnrolRequest { urls, activation_code, reason } = request.get_ref();
        let code: ActivationCode = activation_code
            .parse()
            .map_err(|error| Status::invalid_argument(format!("activation_code: {error}")))?;
        let identity = Secret(random_seed()?.0);
        let mut urls = parse_urls(urls)?;
        if urls.is_empty() {
            self.context.consensus.read(|replica| {
                let enrollment = replica.ledger.cloud().enrollment();
                urls.extend(enrollment.into_iter().flat_map(Enrollment::urls).cloned());
            });
        }
        let command = CloudCommand::Enroll { urls, code, identity };
        let was_so = self.commit_cloud_order(&request, reason, command).await?;
        Ok(Response::new(v1::EnrolResponse { was_so }))
    }

    async fn cloud_status(
        &self,
        _request: Request<v1::CloudStatusRequest>,
    ) -> Result<Response<v1::CloudStatusResponse>, Status> {
        let now = now(&self.clock).steady;
        let status = self.context.consensus.read(|replica| {
            replica
                .ledger
                .bootstrap_config()
                .map(|_| build_status(replica, now))
                .ok_or_else(not_bootstrapped)
        });
        let is_rehearsal = self.context.purpose == Purpose::Rehearsal;
        Ok(Response::new(v1::CloudStatusResponse { is_rehearsal, ..status? }))
    }

    async fn ask_vendor(
        &self,
        request: Request<v1::AskVendorRequest>,
    ) -> Result<Response<v1::AskVendorResponse>, Status> {
        self.require_production()?;
        self.commit_cloud_order(&request, &request.get_ref().reason, CloudCommand::RequestExchange)
            .await?;
        Ok(Response::new(v1::AskVendorResponse {}))
    }

    async fn set_cloud_urls(
        &self,
        request: Request<v1::SetCloudUrlsRequest>,
    ) -> Result<Response<v1::SetCloudUrlsResponse>, Status> {
        let change = Change::SetCloudUrls(request.get_ref().clone());
        let was_so =
            changes::make(&self.context, &request, &request.get_ref().reason, change).await?;
        Ok(Response::new(v1::SetCloudUrlsResponse { was_so }))
    }

    async fn renew_identity(
        &self,
        request: Request<v1::RenewIdentityRequest>,
    ) -> Result<Response<v1::RenewIdentityResponse>, Status> {
        let rekey = CloudCommand::Rekey { identity: Secret(random_seed()?.0) };
        self.commit_cloud_order(&request, &request.get_ref().reason, rekey).await?;
        Ok(Response::new(v1::RenewIdentityResponse {}))
    }

    async fn install_vendor_keys(
        &self,
        request: Request<v1::InstallVendorKeysRequest>,
    ) -> Result<Response<v1::InstallVendorKeysResponse>, Status> {
        let v1::InstallVendorKeysRequest { keys, reason } = request.get_ref();
        require_length("keys", keys.len(), KEY_SET_BYTES_MAX)?;
        let envelope = to_utf8(keys);
        let in_force =
            self.context.consensus.read(|replica| replica.ledger.cloud().keys().cloned());
        if let Some(keys) =
            in_force.filter(|keys| KeySet::decode_unverified(&envelope).as_ref() == Ok(keys))
        {
            return Ok(Response::new(v1::InstallVendorKeysResponse {
                version: keys.version,
                was_so: true,
            }));
        }
        // The version of the parsing rules that all members support.
        let parser = self.context.consensus.read(|replica| replica.ledger.exchange_parser());
        let verified_keys = self
            .context
            .consensus
            .read(|replica| replica.ledger.verify_newer_keys(&envelope, parser));
        // Invalid or outdated keys are rejected here, before they reach the log.
        let version =
            verified_keys.map_err(|error| Status::invalid_argument(error.to_string()))?.version;
        let install = CloudCommand::InstallKeys { envelope, parser };
        self.commit_cloud_order(&request, reason, install).await?;
        Ok(Response::new(v1::InstallVendorKeysResponse { version, was_so: false }))
    }

    async fn sample_report(
        &self,
        _request: Request<v1::SampleReportRequest>,
    ) -> Result<Response<v1::SampleReportResponse>, Status> {
        Ok(Response::new(self.context.consensus.read_copy(|replica| sample(&replica.ledger))))
    }

    async fn export_report(
        &self,
        _request: Request<v1::ExportReportRequest>,
    ) -> Result<Response<v1::ExportReportResponse>, Status> {
        self.require_production()?;
        let consensus = &self.context.consensus;
        let seed = random_seed()?;
        if self.context.leader_with_quorum().await.is_none()
            && !self.context.poll_voters().await.has_quorum()
        {
            let ledger = ledger_with_journals(&self.context).await;
            let sealed = ledger.unnumbered_report(seed);
            let sealed = sealed.map_err(|error| Status::failed_precondition(error.to_string()))?;
            let sealed = sealed.bytes.into();
            return Ok(Response::new(v1::ExportReportResponse {
                sealed,
                report: Report::UNNUMBERED,
            }));
        }
        // If no report is pending, commit the content of the next one first.
        let prepare_report = consensus.read_copy(|replica| {
            let cloud = replica.ledger.cloud();
            cloud.pending_report().is_none().then(|| replica.ledger.next_report_command(seed))
        });
        if let Some(prepare_report) = prepare_report {
            self.propose(prepare_report).await?;
            wait_until_applied(consensus, |ledger| ledger.cloud().pending_report().is_some()).await;
        }
        let seed = random_seed()?;
        let sealed = consensus.read(|replica| replica.ledger.sealed_report(seed));
        let sealed = sealed.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(v1::ExportReportResponse {
            sealed: sealed.bytes.into(),
            report: sealed.seq,
        }))
    }

    async fn import_reply(
        &self,
        request: Request<v1::ImportReplyRequest>,
    ) -> Result<Response<v1::ImportReplyResponse>, Status> {
        let sealed = &request.get_ref().sealed;
        require_length("sealed", sealed.len(), SEALED_REPLY_BYTES_MAX)?;
        // The reply may make the cluster start new usage totals. This is the id that they would
        // get.
        let next_series = Series::from_random_bytes(random().map_err(rng_error_status)?);
        let consensus = &self.context.consensus;
        let apply_reply =
            consensus.read(|replica| replica.ledger.apply_reply_command(sealed, next_series));
        let apply_reply =
            apply_reply.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let previous_exchange = consensus.read(|replica| newest_exchange(&replica.ledger));
        self.propose(apply_reply).await?;
        // Applying the reply adds an exchange record, which has the vendor's verdict.
        wait_until_applied(consensus, |ledger| newest_exchange(ledger) > previous_exchange).await;
        let verdict = consensus.read(|replica| {
            let newest = replica.ledger.cloud().exchanges().next_back();
            newest.map(|exchange| wire_exchange(exchange).verdict).unwrap_or_default()
        });
        Ok(Response::new(v1::ImportReplyResponse { verdict }))
    }
}

impl CloudService {
    /// Fails at a node that must produce no report for the vendor.
    fn require_production(&self) -> Result<(), Status> {
        self.context.purpose.require_production().map_err(|purpose| {
            let reason = format!("this cluster is {purpose}: it never reports to the vendor");
            Status::failed_precondition(reason)
        })
    }

    /// Commits `command` together with the operator's name and reason. Returns whether it was in force already.
    async fn commit_cloud_order<T>(
        &self,
        request: &Request<T>,
        reason: &str,
        command: CloudCommand,
    ) -> Result<bool, Status> {
        carry_out(&self.context, parse_order(request, reason)?, Command::Cloud(command)).await
    }

    /// Commits a command that is not attributed to an operator.
    async fn propose(&self, command: CloudCommand) -> Result<(), Status> {
        let outcome = commit_with_retry(&self.context, Command::Cloud(command)).await?;
        outcome.map(drop).map_err(|refusal| self.context.refusal_status(&refusal))
    }
}

/// Shows all that a request for a report would send.
fn sample(ledger: &Ledger) -> v1::SampleReportResponse {
    // This is only a preview that is never sent, so its seed need not be random.
    let next = Report::mask_code(ledger.next_report(ReportSeed::default()).payload()).into();
    match ledger.cloud().pending_report() {
        Some(pending) => v1::SampleReportResponse {
            report: Report::mask_code(pending.body.clone()).into(),
            is_under_way: true,
            second_report: next,
        },
        None => v1::SampleReportResponse { report: next, ..Default::default() },
    }
}

fn build_status(replica: &Replica, now: Moment) -> v1::CloudStatusResponse {
    let ledger = &replica.ledger;
    let cloud = ledger.cloud();
    let contact = crate::problems::licenses::judged_contact(ledger, replica.clock_ms(now));
    let enrollment = cloud.enrollment();
    let state = match contact.state {
        // No license is installed yet, so there is no limit on the time without contact.
        ContactState::NotCounted => v1::ContactState::NotCounted,
        ContactState::Current => v1::ContactState::Current,
        ContactState::Overdue => v1::ContactState::Overdue,
        // The limit is exceeded, so nodes grant no new licenses.
        ContactState::Lapsed => v1::ContactState::Lapsed,
    };
    let urls = enrollment.map(|enrollment| enrollment.urls()).unwrap_or_default();
    v1::CloudStatusResponse {
        is_enrolled: enrollment.is_some(),
        // The vendor has not answered the activation code yet.
        is_new: enrollment.is_some_and(|enrollment| enrollment.is_pending()),
        // The vendor says that another cluster has replaced this one.
        is_retired: enrollment.is_some_and(|enrollment| enrollment.is_retired()),
        urls: urls.iter().map(ToString::to_string).collect(),
        identity: enrollment
            .map(|enrollment| enrollment.identity().0.to_vec().into())
            .unwrap_or_default(),
        keys_version: cloud.keys().map_or(0, |keys| keys.version),
        contact: state.into(),
        contact_age_ms: contact.age_ms,
        contact_limit_ms: contact.limit_ms,
        day_ms: ledger.day_ms(),
        report_under_way: cloud.pending_report().map_or(0, |pending| pending.seq),
        is_asked: cloud.exchange_requested_at().is_some(),
        exchanges: cloud.exchanges().map(wire_exchange).collect(),
        // The caller sets this.
        is_rehearsal: false,
    }
}

/// The number of the newest exchange with the vendor, or 0 if there was none.
fn newest_exchange(ledger: &Ledger) -> u64 {
    ledger.cloud().exchanges().next_back().map_or(0, |exchange| exchange.number)
}

fn wire_exchange(exchange: &ExchangeRecord) -> v1::VendorExchange {
    let (verdict, failures) = match &exchange.outcome {
        ExchangeOutcome::Answered(verdict) => (verdict.as_str(), Vec::new()),
        ExchangeOutcome::Failed(failures) => ("", failures.iter().map(wire_failure).collect()),
    };
    v1::VendorExchange {
        number: exchange.number,
        unix_ms: exchange.wall_ms,
        report: exchange.seq,
        verdict: verdict.to_owned(),
        failures,
    }
}

fn wire_failure(failure: &FailedAttempt) -> v1::CloudFailure {
    let FailedAttempt { node, url, step, message } = failure;
    let url = url.to_string();
    let text = message.to_string();
    v1::CloudFailure { node_id: node.0, url, step: step.as_str().to_owned(), text }
}

pub(super) fn parse_urls(urls: &[String]) -> Result<Vec<Url>, Status> {
    if urls.len() > CLOUD_URLS_MAX {
        let count = urls.len();
        return Err(Status::invalid_argument(format!("urls: {count}, at most {CLOUD_URLS_MAX}")));
    }
    let parsed = urls.iter().map(|url| url.parse().map_err(|error| format!("urls: {error}")));
    parsed.collect::<Result<_, _>>().map_err(Status::invalid_argument)
}

fn require_length(field: &str, length: usize, max: usize) -> Result<(), Status> {
    if (1..=max).contains(&length) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("{field}: {length} bytes, expected 1 to {max}")))
}

fn random_seed() -> Result<ReportSeed, Status> {
    random().map(ReportSeed).map_err(rng_error_status)
}

fn rng_error_status(error: getrandom::Error) -> Status {
    Status::internal(format!("the operating system gave no random bytes: {error}"))
}
