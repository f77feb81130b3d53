//! The vendor sync: a daily call-home client with failover and exponential backoff. It runs at the
//! Raft leader, sends usage reports to the vendor's servers (*License Nodes*), and commits their
//! signed replies to the ledger. It does no I/O itself: its caller performs the
//! [`VendorSyncEffect`]s.
//!
//! ```text
//!       due, or requested             committed              signed reply
//!  Idle ─────────────────▶ Proposing ──────────▶ Requesting ─────────────▶ Proposing ──▶ Idle
//!   ▲                     (the report)               │                    (the reply)
//!   └──── every URL failed: back off, 30 s to 1 h ───┘
//! ```
//!
//! A report is committed before it is sent, and its content does not change after that. If a proxy
//! rejects it as too long, a shorter report replaces it. It is *pending* until its reply is
//! committed.
//!
//! A vendor sync exists only at a leader that has applied an entry of its own term. A new leader
//! needs nothing from the old one, because the pending report is in the ledger, and sending it is
//! idempotent: the same report gets the same reply. After each proposal, whatever its outcome, the
//! vendor sync reads the ledger and continues from there.

pub mod message;
mod order_check;
mod renewals;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use leasehold_ledger::cloud::command::{CloudCommand, ExchangeStep, FailedAttempt};
use leasehold_ledger::cloud::{DAY_MS, Enrollment, ReportSeed, SealedQuestion, VendorState};
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{NodeId, ShortText, Url};
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::usage::Series;
use leasehold_ledger::{Ledger, Replica};
use message::{VendorRequest, VendorRequestOutcome, VendorSyncEffect};
use order_check::OrderCheck;
use sha2::{Digest, Sha256};

/// How often the vendor sync checks whether there is something to do.
const POLL_INTERVAL_MS: u64 = 500;
/// How long to wait for the outcome of a proposal before reading the ledger again.
const PROPOSAL_TIMEOUT_MS: u64 = 10_000;
/// How long to wait for a response. The caller that sends the request has a deadline of a minute.
const REQUEST_TIMEOUT_MS: u64 = 90_000;
/// The vendor expects a report each day. The next one is due 23 to 25 hours after the vendor's last
/// reply. The jitter differs from cluster to cluster, so that clusters which started together do
/// not report together.
const REPORT_INTERVAL_MS: u64 = 23 * HOUR_MS;
const REPORT_JITTER_MS: u64 = 2 * HOUR_MS;
/// The longest random delay of a new leader whose report is overdue. It avoids a thundering herd:
/// when a whole data center comes back, many clusters are overdue at once.
const NEW_LEADER_JITTER_MS: u64 = 120_000;
/// The backoff after a round in which every URL failed is `MIN_RETRY_DELAY_MS` plus a random
/// jitter. The jitter is below `INITIAL_RETRY_JITTER_MS` after the first failed round. This limit
/// doubles with each further round, up to `MAX_RETRY_JITTER_MS`.
const MIN_RETRY_DELAY_MS: u64 = 30_000;
const INITIAL_RETRY_JITTER_MS: u64 = 60_000;
const MAX_RETRY_JITTER_MS: u64 = HOUR_MS;
/// Keeps the doubling from overflowing. `MAX_RETRY_JITTER_MS` is reached earlier.
const MAX_JITTER_DOUBLINGS: u32 = 10;
/// The longest pause that a server can ask for. Such a response is not signed, so it must not
/// silence a cluster for longer.
const MAX_RETRY_AFTER_MS: u64 = 6 * HOUR_MS;
const HOUR_MS: u64 = 3_600_000;
/// The `retry_after_ms` of a failure for which no server has asked for a pause.
const NO_RETRY_AFTER: u64 = 0;

#[derive(Debug)]
pub struct VendorSync {
    node: NodeId,
    phase: VendorSyncPhase,
    /// The token of the newest proposal or request. Tokens match results to effects.
    last_token: u64,
    /// Failed rounds since the last reply that the ledger could use. A *round* tries each URL in
    /// turn.
    failed_rounds: u32,
    /// The URL that gave the last usable reply. It is tried first.
    last_good_url: Option<Url>,
    /// Whether the vendor's keys were requested since the last usable reply or failed round. A key
    /// error triggers only one such request. If the error occurs again, the attempt has failed.
    has_fetched_keys: bool,
    /// Operators can request an immediate report. This is the last such request that the vendor
    /// sync has seen, in the form that [`VendorState::exchange_requested_at`] returns.
    last_seen_sync_request: Option<u64>,
    /// The enrollment (the registration with the vendor) in use. When an operator enters another
    /// activation code or URL, the vendor sync tries it at once.
    enrollment: Option<Enrollment>,
    /// Whether this leader has started the delay of `NEW_LEADER_JITTER_MS`, or does not need it.
    is_initial_delay_handled: bool,
    order_check: OrderCheck,
    effects: VecDeque<VendorSyncEffect>,
}

#[derive(Debug)]
enum VendorSyncPhase {
    /// Nothing to do until then, unless an operator requests a report or changes the enrollment.
    Idle { until: Moment },
    /// A Raft proposal is in flight.
    Proposing { token: u64, deadline: Moment },
    /// A request to a License Node is in flight.
    Requesting(RequestRound),
}

/// A round of requests to the License Nodes, one URL after another.
#[derive(Debug)]
struct RequestRound {
    token: u64,
    deadline: Moment,
    url: Url,
    /// The URLs to fail over to.
    remaining_urls: VecDeque<Url>,
    failures: Vec<FailedAttempt>,
    /// The longest pause that a server has asked for in this round.
    retry_after_ms: u64,
    /// How many of the failures mean that a proxy has rejected the report as too long.
    too_long_count: usize,
    /// Why the last reply was rejected. The vendor sync then fetches the vendor's newest keys. If
    /// they don't help, it records this reason as the failure.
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
            enrollment: None,
            is_initial_delay_handled: false,
            order_check: OrderCheck::default(),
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

    /// Starts the next step if the current wait is over. `random` must be fresh random bytes in
    /// each call, here and in the other methods.
    pub fn on_tick(&mut self, now: Now, replica: &Replica, random: ReportSeed) {
        let vendor_state = replica.ledger.cloud();
        let sync_request = vendor_state.exchange_requested_at();
        let has_new_sync_request =
            sync_request.is_some() && sync_request != self.last_seen_sync_request;
        let has_new_enrollment = vendor_state.enrollment() != self.enrollment.as_ref();
        let keeps_waiting = match &self.phase {
            VendorSyncPhase::Idle { until } => {
                *until > now.steady && !has_new_sync_request && !has_new_enrollment
            }
            VendorSyncPhase::Proposing { deadline, .. } => *deadline > now.steady,
            // A new enrollment abandons the request in flight, whose URL may have been mistyped.
            VendorSyncPhase::Requesting(round) => {
                round.deadline > now.steady && !has_new_enrollment
            }
        };
        if keeps_waiting {
            return;
        }
        self.last_seen_sync_request = sync_request;
        if has_new_enrollment {
            self.enrollment = vendor_state.enrollment().cloned();
            self.failed_rounds = 0;
        }
        self.resume_from_ledger(now, &replica.ledger, random);
    }

    /// The question whether an order waits, if it is due, and the URLs to try. A failure needs no handling, because the
    /// daily report brings the order, too.
    pub fn take_question(
        &mut self,
        ledger: &Ledger,
        random: ReportSeed,
    ) -> Option<(SealedQuestion, VecDeque<Url>)> {
        let vendor_state = ledger.cloud();
        let interval_ms =
            scale_to_day_length(ledger, order_check::INTERVAL_MS).max(order_check::MIN_INTERVAL_MS);
        let is_due = self.order_check.take_turn(
            ledger.clock_ms(),
            vendor_state.last_reply_ms()?,
            interval_ms,
        );
        if !is_due || vendor_state.pending_report().is_some() {
            return None;
        }
        let urls =
            Some(self.urls_in_turn(vendor_state.enrollment()?)).filter(|urls| !urls.is_empty())?;
        Some((ledger.sealed_question(random)?, urls))
    }

    /// `serial` is that of the vendor's newest entitlement.
    pub fn on_order_answer(&mut self, ledger: &Ledger, serial: u64) {
        self.order_check.on_answer(serial, ledger.entitlement_serial().unwrap_or(0));
    }

    /// The URL that has answered last comes first.
    fn urls_in_turn(&self, enrollment: &Enrollment) -> VecDeque<Url> {
        let mut urls: VecDeque<Url> = enrollment.urls().iter().cloned().collect();
        if let Some(index) = urls.iter().position(|url| Some(url) == self.last_good_url.as_ref()) {
            urls.rotate_left(index);
        }
        urls
    }

    /// Handles the outcome of a proposal, which is `None` if it is unknown whether the command was
    /// applied.
    pub fn on_proposed(&mut self, now: Now, token: u64, outcome: Option<&CommandOutcome>) {
        let VendorSyncPhase::Proposing { token: expected_token, .. } = self.phase else { return };
        if token != expected_token {
            return;
        }
        let delay_ms = match outcome {
            // Wait for a moment before reading the ledger again. By then, this replica may have
            // applied the command, or the change that caused its refusal.
            Some(CommandOutcome::Refused(_)) | None => POLL_INTERVAL_MS,
            Some(_) => 0,
        };
        self.phase = VendorSyncPhase::Idle { until: now.steady + delay_ms };
    }

    /// Handles the response to the request with this `token`. Stale responses are ignored.
    pub fn on_response(
        &mut self,
        now: Now,
        replica: &Replica,
        token: u64,
        response: VendorRequestOutcome,
        random: ReportSeed,
    ) {
        let VendorSyncPhase::Requesting(round) = &mut self.phase else { return };
        if round.token != token {
            return;
        }
        let ledger = &replica.ledger;
        match response {
            VendorRequestOutcome::Keys(envelope) => self.on_keys(now, ledger, envelope, random),
            VendorRequestOutcome::Reply(sealed) => self.on_reply(now, ledger, &sealed, random),
            // The vendor no longer has the key that the report was encrypted to.
            VendorRequestOutcome::UnknownKey if !self.has_fetched_keys => {
                self.has_fetched_keys = true;
                self.send_request(now, VendorRequest::FetchKeys);
            }
            VendorRequestOutcome::UnknownKey => {
                let message = "the License Node does not know the key of the newest key set";
                let step = ExchangeStep::Answer;
                self.on_attempt_failed(now, ledger, step, message, NO_RETRY_AFTER, random);
            }
            VendorRequestOutcome::Failed { step, message, retry_after_ms } => {
                self.on_attempt_failed(now, ledger, step, message.as_str(), retry_after_ms, random);
            }
            VendorRequestOutcome::TooLong { message } => {
                round.too_long_count += 1;
                let step = ExchangeStep::Proxy;
                self.on_attempt_failed(now, ledger, step, message.as_str(), NO_RETRY_AFTER, random);
            }
        }
    }

    /// Proposes to install the vendor's key set, if it is valid and newer than the ledger's.
    fn on_keys(&mut self, now: Now, ledger: &Ledger, envelope: Vec<u8>, random: ReportSeed) {
        let VendorSyncPhase::Requesting(round) = &mut self.phase else { return };
        self.has_fetched_keys = true;
        let parser = ledger.exchange_parser();
        match ledger.verify_newer_keys(&envelope, parser) {
            Ok(_) => self.propose(now, CloudCommand::InstallKeys { envelope, parser }),
            Err(refusal) => {
                // If the keys were fetched because of a rejected reply, that is the real failure.
                let message = round.reply_rejection.take().unwrap_or_else(|| refusal.to_string());
                let step = ExchangeStep::Reply;
                self.on_attempt_failed(now, ledger, step, &message, NO_RETRY_AFTER, random);
            }
        }
    }

    /// Proposes to apply the vendor's reply to the pending report, if the reply is valid.
    fn on_reply(&mut self, now: Now, ledger: &Ledger, sealed_reply: &[u8], random: ReportSeed) {
        let VendorSyncPhase::Requesting(round) = &mut self.phase else { return };
        // The id under which the usage totals restart, if the reply says that this cluster was
        // copied.
        let next_series = Series(u64_from_bytes(&random));
        match ledger.apply_reply_command(sealed_reply, next_series) {
            Ok(command) => {
                self.last_good_url = Some(round.url.clone());
                self.failed_rounds = 0;
                self.has_fetched_keys = false;
                self.propose(now, command);
            }
            // The vendor may have rotated the key that signs replies.
            Err(refusal) if !self.has_fetched_keys => {
                round.reply_rejection = Some(refusal.to_string());
                self.has_fetched_keys = true;
                self.send_request(now, VendorRequest::FetchKeys);
            }
            Err(refusal) => {
                let message = refusal.to_string();
                let step = ExchangeStep::Reply;
                self.on_attempt_failed(now, ledger, step, &message, NO_RETRY_AFTER, random);
            }
        }
    }

    /// Chooses the next step from the current state of the ledger.
    fn resume_from_ledger(&mut self, now: Now, ledger: &Ledger, random: ReportSeed) {
        let vendor_state = ledger.cloud();
        self.phase = VendorSyncPhase::Idle { until: now.steady + POLL_INTERVAL_MS };
        let Some(enrollment) = vendor_state.enrollment() else { return };
        if enrollment.urls().is_empty() {
            return;
        }
        if vendor_state.pending_report().is_some() || vendor_state.keys().is_none() {
            // Send or resend the pending report. Before the first report, fetch the vendor's keys.
            self.order_check.is_order_waiting = false;
            self.begin_round(now, ledger, self.urls_in_turn(enrollment), random);
        } else if self.order_check.is_order_waiting || needs_immediate_report(vendor_state, ledger)
        {
            self.propose(now, ledger.next_report_command(random));
        } else if !is_report_due(vendor_state, ledger) {
            // The next report becomes due while this leader is running, so the random delay of a
            // new leader is not needed.
            self.is_initial_delay_handled = true;
        } else if self.is_initial_delay_handled {
            self.propose(now, ledger.next_report_command(random));
        } else {
            // The report was already overdue when this leader took over.
            self.is_initial_delay_handled = true;
            let max_jitter_ms = scale_to_day_length(ledger, NEW_LEADER_JITTER_MS);
            let delay_ms = u64_from_bytes(&random) % max_jitter_ms;
            self.phase = VendorSyncPhase::Idle { until: now.steady + delay_ms };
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

    /// Sends the report to the current URL. If the vendor's keys are not known yet, this fetches
    /// them instead, because no report can be encrypted without them.
    fn send_report_or_fetch_keys(&mut self, now: Now, ledger: &Ledger, random: ReportSeed) {
        let request = match ledger.sealed_report(random) {
            Ok(sealed) => VendorRequest::SendReport(sealed.bytes),
            Err(_) => VendorRequest::FetchKeys,
        };
        self.send_request(now, request);
    }

    fn send_request(&mut self, now: Now, request: VendorRequest) {
        let token = self.next_token();
        let VendorSyncPhase::Requesting(round) = &mut self.phase else { return };
        round.token = token;
        round.deadline = now.steady + REQUEST_TIMEOUT_MS;
        let url = round.url.clone();
        self.effects.push_back(VendorSyncEffect::SendRequest { token, url, request });
    }

    /// Fails over to the next URL. After the last one, this shortens the report if it was too long,
    /// and otherwise records the failures in the ledger and backs off.
    fn on_attempt_failed(
        &mut self,
        now: Now,
        ledger: &Ledger,
        step: ExchangeStep,
        message: &str,
        retry_after_ms: u64,
        random: ReportSeed,
    ) {
        let VendorSyncPhase::Requesting(round) = &mut self.phase else { return };
        round.retry_after_ms = round.retry_after_ms.max(retry_after_ms);
        round.failures.push(FailedAttempt {
            node: self.node,
            url: round.url.clone(),
            step,
            message: ShortText::from_text_lossy(message),
        });
        if let Some(next_url) = round.remaining_urls.pop_front() {
            round.url = next_url;
            self.send_report_or_fetch_keys(now, ledger, random);
            return;
        }
        // Normally one "too long" response is enough to shorten the report. While the cluster is
        // enrolling, every URL must have given that response, because the report carries a
        // single-use activation code. A server that failed in another way may have received the
        // report and used up the code. It then repeats its reply only for the identical report.
        let is_enrolling = ledger.cloud().enrollment().is_some_and(Enrollment::is_pending);
        let min_too_long_count = if is_enrolling { round.failures.len() } else { 1 };
        if round.too_long_count >= min_too_long_count
            && let Some(command) = ledger.shorter_report_command(random)
        {
            self.propose(now, command);
            return;
        }
        let failures = std::mem::take(&mut round.failures);
        let retry_after_ms = round.retry_after_ms.min(MAX_RETRY_AFTER_MS);
        let doublings = self.failed_rounds.min(MAX_JITTER_DOUBLINGS);
        let max_jitter_ms = (INITIAL_RETRY_JITTER_MS << doublings).min(MAX_RETRY_JITTER_MS);
        let backoff_ms = MIN_RETRY_DELAY_MS + u64_from_bytes(&random) % max_jitter_ms;
        let delay_ms = scale_to_day_length(ledger, backoff_ms.max(retry_after_ms));
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        self.has_fetched_keys = false;
        // Nothing depends on the outcome of this proposal, so the vendor sync does not wait for it.
        let token = self.next_token();
        let command = Command::Cloud(CloudCommand::RecordFailures { failures });
        self.effects.push_back(VendorSyncEffect::Propose { token, command });
        self.phase = VendorSyncPhase::Idle { until: now.steady + delay_ms };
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

/// Whether to make a report at once, however recent the last one is: the cluster is enrolling, an
/// operator has requested a report, or the last one had no room for all usage.
fn needs_immediate_report(vendor_state: &VendorState, ledger: &Ledger) -> bool {
    let is_enrolling = vendor_state.enrollment().is_some_and(Enrollment::is_pending);
    is_enrolling || vendor_state.exchange_requested_at().is_some() || ledger.has_report_backlog()
}

/// Whether the daily report is due, or one that looks for missing units.
fn is_report_due(vendor_state: &VendorState, ledger: &Ledger) -> bool {
    let Some(last_reply_ms) = vendor_state.last_reply_ms() else { return true };
    let cluster = ledger.bootstrap_config().map(|config| config.cluster).unwrap_or_default();
    // The jitter is a hash of the cluster's id and the number of the last report, so that each
    // leader computes the same time.
    let last_seq = vendor_state.last_seq().to_be_bytes();
    let hash = Sha256::new().chain_update(cluster.0).chain_update(last_seq).finalize();
    let random = u64_from_bytes(&ReportSeed(hash.into()));
    let jitter_ms = random % REPORT_JITTER_MS;
    let interval_ms = scale_to_day_length(ledger, REPORT_INTERVAL_MS + jitter_ms);
    let silent_ms = ledger.clock_ms().saturating_sub(last_reply_ms);
    let sets =
        ledger.installed_entitlement().map_or(&[][..], |installed| &installed.entitlement.sets);
    let is_pause_over = |since_ms| renewals::is_pause_over(since_ms, silent_ms, random);
    silent_ms >= interval_ms
        || renewals::is_check_due(sets, ledger.wall_ms(), silent_ms, random)
        || ledger.since_withdrawal_ms().is_some_and(is_pause_over)
}

/// Shortens a duration for test clusters, whose days are shorter. The result is not shorter than
/// `POLL_INTERVAL_MS`, unless `duration_ms` is, and it is never 0.
fn scale_to_day_length(ledger: &Ledger, duration_ms: u64) -> u64 {
    let scaled_ms = u128::from(duration_ms) * u128::from(ledger.day_ms()) / u128::from(DAY_MS);
    let min_ms = POLL_INTERVAL_MS.min(duration_ms).max(1);
    u64::try_from(scaled_ms).unwrap_or(duration_ms).max(min_ms)
}

/// Reads the last 8 bytes as a little-endian number.
fn u64_from_bytes(ReportSeed(bytes): &ReportSeed) -> u64 {
    bytes.iter().rev().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}
