//! The vendor sync actor: drives the [`VendorSync`] state machine on the Raft leader.
//!
//! The state machine decides when the cluster reports its usage to the vendor's server. This actor
//! performs its effects: it sends the requests to the vendor, and proposes the resulting commands
//! to the ledger. At every node, it also proposes the versions of engines.
//!
//! The [`VendorSync`] exists only while this node leads and has applied an entry of its own term.
//! No failure of this actor ever stops Raft or the granting of licenses.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_consensus::Leadership;
use leasehold_host::run_on_new_thread;
use leasehold_leader::vendor_sync::VendorSync;
use leasehold_leader::vendor_sync::message::{
    VendorRequest, VendorRequestOutcome, VendorSyncEffect,
};
use leasehold_ledger::cloud::command::{CloudCommand, ExchangeStep};
use leasehold_ledger::cloud::{ReportSeed, SealedQuestion};
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{ShortText, Url};
use leasehold_vendor_client::{
    CloudSettings, CloudSettingsError, VendorAnswer, VendorClient, VendorRequestError,
};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::actors::node_context::NodeContext;
use crate::actors::{now, wake_at};
use crate::random::random;

/// The `retry_after_ms` of a failure for which the vendor has not asked for a delay.
const NO_RETRY_AFTER_MS: u64 = 0;
/// The timeout for reading the CA certificates and the proxy password.
const FILE_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a proposal of engine versions, so that engines can't fill the log with them.
const ENGINE_VERSIONS_PAUSE: Duration = Duration::from_secs(10);

pub struct VendorSyncTask {
    clock: Clock,
    context: NodeContext,
    settings: CloudSettings,
    /// The term in which this node leads, and that term's state machine.
    leading: Option<(u64, VendorSync)>,
    completions: JoinSet<VendorSyncCompletion>,
    /// At most one proposal of engine versions, with the pause after it.
    version_proposal: JoinSet<()>,
    /// Ensures that only one thread at a time reads the CA and password files.
    file_read_lock: Arc<Mutex<()>>,
}

/// The result of an effect, with the term in which the [`VendorSync`] asked for it.
enum VendorSyncCompletion {
    Proposed { term: u64, token: u64, outcome: Option<CommandOutcome> },
    Answered { term: u64, token: u64, answer: VendorRequestOutcome },
    OrdersChecked { newest_serial: Option<u64> },
}

impl VendorSyncTask {
    #[must_use]
    pub fn new(clock: Clock, context: NodeContext, settings: CloudSettings) -> Self {
        Self {
            clock,
            context,
            settings,
            leading: None,
            completions: JoinSet::new(),
            version_proposal: JoinSet::new(),
            file_read_lock: Arc::default(),
        }
    }

    /// # Errors
    /// The task of an effect panicked, or the system has no random bytes.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut leadership = self.context.consensus.leadership();
        // The loop below then begins with the current leadership, and does not wait for a change.
        leadership.mark_changed();
        loop {
            self.tick()?;
            self.perform_effects();
            self.propose_engine_versions();
            let now = now(&self.clock);
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                changed = leadership.changed() => {
                    changed?;
                    self.on_leadership(&leadership.borrow_and_update().clone());
                }
                Some(completion) = self.completions.join_next() => self.on_completion(completion?)?,
                Some(ended) = self.version_proposal.join_next() => ended?,
                () = tokio::time::sleep_until(wake_at(now, VendorSync::next_wake(now))) => {}
            }
        }
    }

    fn on_leadership(&mut self, leadership: &Leadership) {
        // A rehearsal of a restore must not report, because the original cluster still runs.
        let may_report = self.context.purpose.require_production().is_ok();
        let is_leading = leadership.is_leader && leadership.is_ready && may_report;
        if !is_leading {
            self.leading = None;
        } else if self.leading.as_ref().is_none_or(|(term, _)| *term != leadership.term) {
            self.leading =
                Some((leadership.term, VendorSync::new(self.context.node, now(&self.clock))));
        }
    }

    fn tick(&mut self) -> Result<(), BoxError> {
        let Some((_, vendor_sync)) = &mut self.leading else { return Ok(()) };
        let now = now(&self.clock);
        let seed = ReportSeed(random()?);
        self.context.consensus.read(|replica| vendor_sync.on_tick(now, replica, seed));
        let seed = ReportSeed(random()?);
        let question =
            self.context.consensus.read(|replica| vendor_sync.take_question(&replica.ledger, seed));
        if let Some((question, urls)) = question {
            let client = self.make_client();
            self.completions.spawn(async move {
                let newest_serial = match client.await {
                    Ok(Ok(client)) => check_orders(&client, &question, urls).await,
                    Ok(Err(_)) | Err(_) => None,
                };
                VendorSyncCompletion::OrdersChecked { newest_serial }
            });
        }
        Ok(())
    }

    /// Proposes the versions of this node's engines for the next report. Followers do this, too.
    fn propose_engine_versions(&mut self) {
        let NodeContext { consensus, observations, .. } = &self.context;
        let versions = consensus.read(|replica| {
            let is_in_ledger = |version| replica.ledger.has_recent_engine_version(version);
            observations.engine_versions_to_propose(is_in_ledger)
        });
        if versions.is_empty() || !self.version_proposal.is_empty() {
            return;
        }
        let context = self.context.clone();
        self.version_proposal.spawn(async move {
            let command = Command::Cloud(CloudCommand::RecordEngineVersions { versions });
            // After a failure, the ledger still lacks the versions, so they are proposed again.
            let _ = context.propose(vec![command]).await;
            tokio::time::sleep(ENGINE_VERSIONS_PAUSE).await;
        });
    }

    fn perform_effects(&mut self) {
        let Some((term, vendor_sync)) = &mut self.leading else { return };
        let term = *term;
        for effect in vendor_sync.take_effects() {
            match effect {
                VendorSyncEffect::Propose { token, command } => {
                    let proposals = self.context.proposals.clone();
                    self.completions.spawn(async move {
                        let outcomes = proposals.propose(vec![command]).await.ok();
                        let outcome = outcomes.and_then(|mut outcomes| outcomes.pop());
                        VendorSyncCompletion::Proposed { term, token, outcome }
                    });
                }
                VendorSyncEffect::SendRequest { token, url, request } => {
                    let client = self.make_client();
                    self.completions.spawn(async move {
                        let answer = match client.await {
                            Ok(client) => call_vendor(client, &url, request).await,
                            Err(error) => record_failed_call(
                                &url,
                                ExchangeStep::Connect,
                                ShortText::from_text_lossy(&error.to_string()),
                                NO_RETRY_AFTER_MS,
                            ),
                        };
                        VendorSyncCompletion::Answered { term, token, answer }
                    });
                }
            }
        }
    }

    /// Makes the client on a thread of its own, because its files may be on a mount that hangs.
    fn make_client(
        &self,
    ) -> impl Future<Output = io::Result<Result<VendorClient, CloudSettingsError>>> + use<> {
        let settings = self.settings.clone();
        let refused_password = self.context.rejected_proxy_credentials.clone();
        let file_read_lock = Arc::clone(&self.file_read_lock);
        let client = async move {
            let guard = file_read_lock.lock_owned().await;
            let make = move || {
                // The thread holds the lock until it ends, even after the timeout, so a hung mount
                // blocks only one thread.
                let _guard = guard;
                VendorClient::new(&settings, &refused_password)
            };
            run_on_new_thread("vendor-files", make).await
        };
        timeout(FILE_READ_TIMEOUT, client).map(|client| {
            client.unwrap_or_else(|_| {
                Err(io::Error::other("the disk with the files of [cloud] does not answer"))
            })
        })
    }

    fn on_completion(&mut self, completion: VendorSyncCompletion) -> Result<(), BoxError> {
        let Some((current_term, vendor_sync)) = &mut self.leading else { return Ok(()) };
        let now = now(&self.clock);
        match completion {
            VendorSyncCompletion::Proposed { term, token, outcome } if term == *current_term => {
                vendor_sync.on_proposed(now, token, outcome.as_ref());
            }
            VendorSyncCompletion::Answered { term, token, answer } if term == *current_term => {
                let seed = ReportSeed(random()?);
                self.context.consensus.read(|replica| {
                    vendor_sync.on_response(now, replica, token, answer, seed);
                });
            }
            VendorSyncCompletion::OrdersChecked { newest_serial } => {
                let serial = newest_serial.unwrap_or(0);
                self.context
                    .consensus
                    .read(|replica| vendor_sync.on_order_answer(&replica.ledger, serial));
            }
            // The result belongs to an earlier term in which this node led. The state machine of
            // that term is gone.
            VendorSyncCompletion::Proposed { .. } | VendorSyncCompletion::Answered { .. } => {}
        }
        Ok(())
    }
}

/// The serial of the vendor's newest entitlement. A failure raises no alarm, because only reports count as contact.
async fn check_orders(
    client: &VendorClient,
    question: &SealedQuestion,
    urls: impl IntoIterator<Item = Url>,
) -> Option<u64> {
    for url in urls {
        if let Ok(VendorAnswer::Bytes(sealed)) =
            client.check_orders(&url, question.bytes.clone()).await
            && let Some(answer) = question.open_answer(&sealed)
        {
            return Some(answer.serial);
        }
        tracing::debug!(%url, "the vendor has not said whether an order waits");
    }
    None
}

/// Sends a request to the vendor, and waits for its answer.
async fn call_vendor(
    client: Result<VendorClient, CloudSettingsError>,
    url: &Url,
    request: VendorRequest,
) -> VendorRequestOutcome {
    let client = match client {
        Ok(client) => client,
        Err(refused @ CloudSettingsError::RejectedPassword { .. }) => {
            return record_failed_call(
                url,
                ExchangeStep::Proxy,
                ShortText::from_text_lossy(&refused.to_string()),
                NO_RETRY_AFTER_MS,
            );
        }
        Err(unusable) => {
            let error = BoxError::from(unusable);
            let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
            return record_failed_call(
                url,
                ExchangeStep::Connect,
                ShortText::from_text_lossy(&format!("{error}{source}")),
                NO_RETRY_AFTER_MS,
            );
        }
    };
    let (fetches_keys, response) = match request {
        VendorRequest::FetchKeys => (true, client.fetch_keys(url).await),
        VendorRequest::SendReport(sealed) => (false, client.exchange(url, sealed).await),
    };
    match response {
        Ok(VendorAnswer::Bytes(bytes)) if fetches_keys => VendorRequestOutcome::Keys(bytes),
        Ok(VendorAnswer::Bytes(bytes)) => {
            metrics::counter!("leasehold_cloud_attempts_total", "outcome" => "answered")
                .increment(1);
            VendorRequestOutcome::Reply(bytes)
        }
        Ok(VendorAnswer::UnknownKey) => VendorRequestOutcome::UnknownKey,
        Err(VendorRequestError { step, message, retry_after_ms, is_request_too_large, .. }) => {
            let failure = record_failed_call(url, step, message.clone(), retry_after_ms);
            if is_request_too_large { VendorRequestOutcome::TooLong { message } } else { failure }
        }
    }
}

/// Logs and counts a failed request, and returns its outcome.
fn record_failed_call(
    url: &Url,
    step: ExchangeStep,
    message: ShortText,
    retry_after_ms: u64,
) -> VendorRequestOutcome {
    tracing::warn!(%url, step = step.as_str(), "the vendor could not be reached: {message}");
    metrics::counter!("leasehold_cloud_attempts_total", "outcome" => step.as_str()).increment(1);
    VendorRequestOutcome::Failed { step, message, retry_after_ms }
}
