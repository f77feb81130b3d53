//! The vendor sync: at the leader, it sends reports to the vendor's License Nodes and receives the
//! replies.
//!
//! ```text
//!            due, or asked            committed               signed reply
//!  resting ───────────────▶ cutting ───────────▶ calling ───────────────────▶ settling ──▶ resting
//!     ▲                                            │ no URL gives a good answer
//!     └────────────────── half a minute to an hour ┘
//! ```
//!
//! *Cutting* writes the content of the next report into the log. After that, it does not change. If a
//! proxy refuses it as too long, a shorter report takes its place.
//! *Settling* puts the vendor's reply into the log, which ends the report. In the code, both are
//! `VendorSyncPhase::Proposing`.
//!
//! A vendor sync exists only at a leader that has applied an entry of its own term. Nothing is passed
//! from one leader's vendor sync to the next, because a report that has no reply yet is in the ledger.
//! The next leader sends the same report again and gets the same reply. After each proposal,
//! whatever its outcome, the vendor sync reads the ledger and continues from there.

pub mod message;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use message::{VendorRequest, VendorRequestOutcome, VendorSyncEffect};
use sha2::{Digest, Sha256};

use crate::id::{NodeId, ShortText, Url};
use crate::ledger::cloud::command::{CloudCommand, ExchangeStep, FailedAttempt};
use crate::ledger::cloud::{DAY_MS, Enrollment, ReportSeed, VendorState};
use crate::ledger::command::{Command, CommandOutcome};
use crate::ledger::{Ledger, Replica};
use crate::time::{Moment, Now};
use crate::usage::Series;

/// How often the vendor sync checks whether there is something to do.
const POLL_INTERVAL_MS: u64 = 500;
/// How long to wait for the result of a proposal. After that the vendor sync reads the ledger again.
const PROPOSAL_TIMEOUT_MS: u64 = 10_000;
/// How long to wait for an answer. The sender's own deadline is a minute.
const REQUEST_TIMEOUT_MS: u64 = 90_000;
/// The vendor expects a report each day. The next one is due 23 to 25 hours after the vendor's last
/// answer. The time within these two hours differs from cluster to cluster, so that clusters which
/// started together do not report together.
const REPORT_INTERVAL_MS: u64 = 23 * HOUR_MS;
const REPORT_JITTER_MS: u64 = 2 * HOUR_MS;
/// The longest random wait of a new leader that finds a report overdue. The reason may be that a
/// whole site has just come back. Then many clusters are overdue, and must not report all at once.
const NEW_LEADER_JITTER_MS: u64 = 120_000;
/// The pause after a round in which no License Node gave a good answer. It is `MIN_RETRY_DELAY_MS` and
/// a random time. The random time is below `INITIAL_RETRY_JITTER_MS` after the first such round. This limit
/// doubles with each further round, up to `MAX_RETRY_JITTER_MS`.
const MIN_RETRY_DELAY_MS: u64 = 30_000;
const INITIAL_RETRY_JITTER_MS: u64 = 60_000;
const MAX_RETRY_JITTER_MS: u64 = HOUR_MS;
/// The longest pause that a server can ask for. Such an answer is not signed, so it must not
/// silence a cluster for longer.
const MAX_RETRY_AFTER_MS: u64 = 6 * HOUR_MS;
const HOUR_MS: u64 = 3_600_000;

#[derive(Debug)]
pub struct VendorSync {
    node: NodeId,
    phase: VendorSyncPhase,
    last_token: u64,
    /// Rounds without a good answer since the last good answer. An answer is good if the ledger can
    /// use the reply.
    failed_rounds: u32,
    /// The URL that gave the last good answer. It is asked first.
    last_good_url: Option<Url>,
    /// Whether the vendor's keys were requested since the last good answer or failed round. If the
    /// newest keys don't help, the attempt has failed.
    has_fetched_keys: bool,
    /// Operators can ask for a report at once. This is the last such request that the vendor sync has
    /// noticed, in the form that [`VendorState::exchange_requested_at`] returns.
    last_seen_sync_request: Option<u64>,
    /// The enrolment that the vendor sync uses. When an operator enters another code or URL, the vendor sync
    /// tries it at once.
    enrolment: Option<Enrollment>,
    /// Whether this leader has finished the wait of `NEW_LEADER_JITTER_MS`, or does not need it.
    is_initial_delay_over: bool,
    effects: VecDeque<VendorSyncEffect>,
}

#[derive(Debug)]
enum VendorSyncPhase {
    /// Nothing to do until then, unless an operator asks for a report.
    Idle {
        until: Moment,
    },
    /// A command is being put into the log.
    Proposing {
        token: u64,
        deadline: Moment,
    },
    Requesting(RequestRound),
}

/// A round of requests to the License Nodes, one URL after another.
#[derive(Debug)]
struct RequestRound {
    token: u64,
    deadline: Moment,
    url: Url,
    /// The URLs to ask if this one gives no good answer.
    remaining_urls: VecDeque<Url>,
    failures: Vec<FailedAttempt>,
    /// The longest pause that a server has asked for in this round.
    retry_after_ms: u64,
    /// How many of the failures mean that a proxy has refused the report as too long.
    too_long_count: usize,
    /// Why the last reply was rejected. The vendor sync then asks for the vendor's newest keys. If they
    /// don't help, it reports this reason.
    reply_rejection: Option<String>,
}

impl VendorSync {
    #[must_use]
    pub fn new(node: NodeId, now: Now) -> Self {
        Self {
            node,
            phase: VendorSyncPhase::Idle { until: now.steady },
            last_token: 0,
            failed_rounds: 0,
            last_good_url: None,
            has_fetched_keys: false,
            last_seen_sync_request: None,
            enrolment: None,
            is_initial_delay_over: false,
            effects: VecDeque::new(),
        }
    }

    /// Returns the effects since the last call, for the caller to perform.
    pub fn take_effects(&mut self) -> VecDeque<VendorSyncEffect> {
        std::mem::take(&mut self.effects)
    }

    /// When to call [`VendorSync::on_tick`] next.
    #[must_use]
    pub fn next_wake(now: Now) -> Moment {
        now.steady + POLL_INTERVAL_MS
    }

    /// `random` must be new random bytes in each call. The same is true for the other methods.
    pub fn on_tick(&mut self, now: Now, replica: &Replica, random: ReportSeed) {
        let cloud = replica.ledger.cloud();
        let asked = cloud.exchange_requested_at();
        let is_asked_anew = asked.is_some() && asked != self.last_seen_sync_request;
        let is_enrolled_anew = cloud.enrollment() != self.enrolment.as_ref();
        let is_busy = match &self.phase {
            VendorSyncPhase::Idle { until } => {
                *until > now.steady && !is_asked_anew && !is_enrolled_anew
            }
            VendorSyncPhase::Proposing { deadline: give_up_at, .. } => *give_up_at > now.steady,
            VendorSyncPhase::Requesting(call) => call.deadline > now.steady && !is_enrolled_anew,
        };
        if !is_busy {
            self.last_seen_sync_request = asked;
            if is_enrolled_anew {
                self.enrolment = cloud.enrollment().cloned();
                self.failed_rounds = 0;
            }
            self.resume_from_ledger(now, &replica.ledger, random);
        }
    }

    /// Takes the outcome of a proposal. `None`: it is unknown whether the command was applied.
    pub fn on_proposed(&mut self, now: Now, token: u64, outcome: Option<&CommandOutcome>) {
        let VendorSyncPhase::Proposing { token: proposed, .. } = self.phase else { return };
        if proposed == token {
            // After a refusal, the vendor sync waits for a moment before it reads the ledger again. By
            // then, the ledger may show the reason.
            let is_done = outcome.is_some_and(|it| !matches!(it, CommandOutcome::Refused(_)));
            let until = now.steady + if is_done { 0 } else { POLL_INTERVAL_MS };
            self.phase = VendorSyncPhase::Idle { until };
        }
    }

    /// Takes the answer to the request with this `token`.
    pub fn on_response(
        &mut self,
        now: Now,
        replica: &Replica,
        token: u64,
        answer: VendorRequestOutcome,
        random: ReportSeed,
    ) {
        let VendorSyncPhase::Requesting(call) = &mut self.phase else { return };
        if call.token != token {
            return;
        }
        let ledger = &replica.ledger;
        match answer {
            VendorRequestOutcome::Keys(envelope) => {
                self.has_fetched_keys = true;
                let parser = ledger.exchange_parser();
                match ledger.verify_newer_keys(&envelope, parser) {
                    Ok(_) => {
                        let install = CloudCommand::InstallKeys { envelope, parser };
                        self.propose(now, install);
                    }
                    Err(refusal) => {
                        let refused_reply = call.reply_rejection.take();
                        let words = refused_reply.unwrap_or_else(|| refusal.to_string());
                        self.on_attempt_failed(now, ledger, ExchangeStep::Reply, &words, 0, random);
                    }
                }
            }
            VendorRequestOutcome::Reply(sealed) => {
                match ledger.apply_reply_command(&sealed, Series(u64_from_bytes(&random))) {
                    Ok(settle) => {
                        self.last_good_url = Some(call.url.clone());
                        (self.failed_rounds, self.has_fetched_keys) = (0, false);
                        self.propose(now, settle);
                    }
                    // The vendor may have changed the key that signs replies.
                    Err(refusal) if !self.has_fetched_keys => {
                        call.reply_rejection = Some(refusal.to_string());
                        self.has_fetched_keys = true;
                        self.send_request(now, VendorRequest::FetchKeys);
                    }
                    Err(refusal) => {
                        self.on_attempt_failed(
                            now,
                            ledger,
                            ExchangeStep::Reply,
                            &refusal.to_string(),
                            0,
                            random,
                        );
                    }
                }
            }
            VendorRequestOutcome::UnknownKey if !self.has_fetched_keys => {
                self.has_fetched_keys = true;
                self.send_request(now, VendorRequest::FetchKeys);
            }
            VendorRequestOutcome::UnknownKey => {
                let words = "the License Node does not know the key of the newest key set";
                self.on_attempt_failed(now, ledger, ExchangeStep::Answer, words, 0, random);
            }
            VendorRequestOutcome::Failed { step, message: words, retry_after_ms } => {
                self.on_attempt_failed(now, ledger, step, words.as_str(), retry_after_ms, random);
            }
            VendorRequestOutcome::TooLong { message: words } => {
                call.too_long_count += 1;
                self.on_attempt_failed(now, ledger, ExchangeStep::Proxy, words.as_str(), 0, random);
            }
        }
    }

    /// Continues from what the ledger says now.
    fn resume_from_ledger(&mut self, now: Now, ledger: &Ledger, random: ReportSeed) {
        let cloud = ledger.cloud();
        self.phase = VendorSyncPhase::Idle { until: now.steady + POLL_INTERVAL_MS };
        let Some(enrolment) = cloud.enrollment().filter(|it| !it.urls().is_empty()) else { return };
        // `flight` is a report that was cut and has no reply yet: it is sent again. Before the
        // first report, the vendor sync asks for the vendor's keys.
        if cloud.pending_report().is_some() || cloud.keys().is_none() {
            let mut urls: VecDeque<Url> = enrolment.urls().iter().cloned().collect();
            if let Some(good) = urls.iter().position(|url| Some(url) == self.last_good_url.as_ref())
            {
                urls.rotate_left(good);
            }
            self.begin_round(now, ledger, urls, random);
        } else if needs_immediate_report(cloud, ledger) {
            self.propose(now, ledger.next_report_command(random));
        } else if is_report_due(cloud, ledger) {
            if std::mem::replace(&mut self.is_initial_delay_over, true) {
                self.propose(now, ledger.next_report_command(random));
            } else {
                let spread_ms = scale_to_day_length(ledger, NEW_LEADER_JITTER_MS);
                self.phase = VendorSyncPhase::Idle {
                    until: now.steady + u64_from_bytes(&random) % spread_ms,
                };
            }
        } else {
            // No report is overdue. The next one becomes due while this leader is running, so the
            // random wait of a new leader is not needed.
            self.is_initial_delay_over = true;
        }
    }

    fn begin_round(
        &mut self,
        now: Now,
        ledger: &Ledger,
        mut urls: VecDeque<Url>,
        random: ReportSeed,
    ) {
        let Some(url) = urls.pop_front() else { return };
        self.phase = VendorSyncPhase::Requesting(RequestRound {
            // `VendorSync::send_request` sets the token and the deadline.
            token: 0,
            deadline: now.steady,
            url,
            remaining_urls: urls,
            failures: Vec::new(),
            retry_after_ms: 0,
            too_long_count: 0,
            reply_rejection: None,
        });
        self.send_report_or_fetch_keys(now, ledger, random);
    }

    /// Sends the report to the current URL. If the vendor's keys are not known yet, this asks for
    /// the keys instead, because no report can be sealed without them.
    fn send_report_or_fetch_keys(&mut self, now: Now, ledger: &Ledger, random: ReportSeed) {
        let vendor_call = match ledger.sealed_report(random) {
            Ok(sealed) => VendorRequest::SendReport(sealed.bytes),
            Err(_) => VendorRequest::FetchKeys,
        };
        self.send_request(now, vendor_call);
    }

    fn send_request(&mut self, now: Now, vendor_call: VendorRequest) {
        let token = self.next_token();
        let VendorSyncPhase::Requesting(call) = &mut self.phase else { return };
        (call.token, call.deadline) = (token, now.steady + REQUEST_TIMEOUT_MS);
        let url = call.url.clone();
        self.effects.push_back(VendorSyncEffect::SendRequest { token, url, request: vendor_call });
    }

    fn on_attempt_failed(
        &mut self,
        now: Now,
        ledger: &Ledger,
        step: ExchangeStep,
        words: &str,
        retry_after_ms: u64,
        random: ReportSeed,
    ) {
        let node = self.node;
        let VendorSyncPhase::Requesting(call) = &mut self.phase else { return };
        call.retry_after_ms = call.retry_after_ms.max(retry_after_ms);
        call.failures.push(FailedAttempt {
            node,
            url: call.url.clone(),
            step,
            message: ShortText::from_text_lossy(words),
        });
        if let Some(next) = call.remaining_urls.pop_front() {
            call.url = next;
            self.send_report_or_fetch_keys(now, ledger, random);
            return;
        }
        // An activation code works once. If another server has received the first report, and its reply is
        // lost, only the same report gets that reply.
        let is_new = ledger.cloud().enrollment().is_some_and(|it| it.is_pending());
        let enough = if is_new { call.failures.len() } else { 1 };
        if call.too_long_count >= enough
            && let Some(shorter) = ledger.shorter_report_command(random)
        {
            self.propose(now, shorter);
            return;
        }
        let failures = std::mem::take(&mut call.failures);
        let retry_after_ms = call.retry_after_ms.min(MAX_RETRY_AFTER_MS);
        let spread_ms = INITIAL_RETRY_JITTER_MS << self.failed_rounds.min(10);
        let spread_ms = spread_ms.min(MAX_RETRY_JITTER_MS);
        let rest_ms = MIN_RETRY_DELAY_MS + u64_from_bytes(&random) % spread_ms;
        let rest_ms = scale_to_day_length(ledger, rest_ms.max(retry_after_ms));
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        self.has_fetched_keys = false;
        // Nothing depends on the outcome of this proposal, so the vendor sync does not wait for it.
        let (token, command) = (self.next_token(), CloudCommand::RecordFailures { failures });
        self.effects
            .push_back(VendorSyncEffect::Propose { token, command: Command::Cloud(command) });
        self.phase = VendorSyncPhase::Idle { until: now.steady + rest_ms };
    }

    fn propose(&mut self, now: Now, command: CloudCommand) {
        let token = self.next_token();
        self.phase =
            VendorSyncPhase::Proposing { token, deadline: now.steady + PROPOSAL_TIMEOUT_MS };
        self.effects
            .push_back(VendorSyncEffect::Propose { token, command: Command::Cloud(command) });
    }

    fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }
}

/// Whether to make a report at once, however recent the last one is.
fn needs_immediate_report(cloud: &VendorState, ledger: &Ledger) -> bool {
    let is_new = cloud.enrollment().is_some_and(|it| it.is_pending());
    is_new || cloud.exchange_requested_at().is_some() || ledger.has_report_backlog()
}

fn is_report_due(cloud: &VendorState, ledger: &Ledger) -> bool {
    let Some(answered_ms) = cloud.last_reply_ms() else { return true };
    let cluster = ledger.bootstrap_config().map(|founding| founding.cluster).unwrap_or_default();
    // The spread is computed from the cluster's id and the number of the last report, so that each
    // leader gets the same result.
    let last = cloud.last_seq().to_be_bytes();
    let hash = Sha256::new().chain_update(cluster.0).chain_update(last).finalize();
    let spread_ms = u64_from_bytes(&ReportSeed(hash.into())) % REPORT_JITTER_MS;
    ledger.clock_ms()
        >= answered_ms.saturating_add(scale_to_day_length(ledger, REPORT_INTERVAL_MS + spread_ms))
}

/// Shortens a time for test clusters, whose days are shorter. The result is not shorter than
/// `POLL_INTERVAL_MS`, unless `ms` is.
fn scale_to_day_length(ledger: &Ledger, ms: u64) -> u64 {
    let scaled = u128::from(ms) * u128::from(ledger.day_ms()) / u128::from(DAY_MS);
    u64::try_from(scaled).unwrap_or(ms).max(POLL_INTERVAL_MS.min(ms)).max(1)
}

/// Makes a number from the last 8 bytes.
fn u64_from_bytes(ReportSeed(bytes): &ReportSeed) -> u64 {
    bytes.iter().rev().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}
