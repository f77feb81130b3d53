//! The courier: at the leader, it sends reports to the vendor's License Nodes and receives the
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
//! `Phase::Proposing`.
//!
//! A courier exists only at a leader that has applied an entry of its own term. Nothing is passed
//! from one leader's courier to the next, because a report that has no reply yet is in the ledger.
//! The next leader sends the same report again and gets the same reply. After each proposal,
//! whatever its outcome, the courier reads the ledger and continues from there.

pub mod message;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use sha2::{Digest, Sha256};

use crate::id::{NodeId, Url, Words};
use crate::ledger::cloud::command::{CloudCommand, FailedAttempt, Step};
use crate::ledger::cloud::{Cloud, DAY_MS, Drawn, Enrolment};
use crate::ledger::command::{Command, Outcome};
use crate::ledger::{Ledger, Replica};
use crate::time::{Moment, Now};
use crate::usage::Series;
use message::{Effect, VendorCall, VendorCallOutcome};

/// How often the courier checks whether there is something to do.
const LOOK_EVERY_MS: u64 = 500;
/// How long to wait for the result of a proposal. After that the courier reads the ledger again.
const PROPOSAL_MS: u64 = 10_000;
/// How long to wait for an answer. The sender's own deadline is a minute.
const CALL_MS: u64 = 90_000;
/// The vendor expects a report each day. The next one is due 23 to 25 hours after the vendor's last
/// answer. The time within these two hours differs from cluster to cluster, so that clusters which
/// started together do not report together.
const DUE_MS: u64 = 23 * HOUR_MS;
const DUE_SPREAD_MS: u64 = 2 * HOUR_MS;
/// The longest random wait of a new leader that finds a report overdue. The reason may be that a
/// whole site has just come back. Then many clusters are overdue, and must not report all at once.
const NEW_LEADER_SPREAD_MS: u64 = 120_000;
/// The pause after a round in which no License Node gave a good answer. It is `RETRY_LEAST_MS` and
/// a random time. The random time is below `RETRY_SPREAD_MS` after the first such round. This limit
/// doubles with each further round, up to `RETRY_SPREAD_MOST_MS`.
const RETRY_LEAST_MS: u64 = 30_000;
const RETRY_SPREAD_MS: u64 = 60_000;
const RETRY_SPREAD_MOST_MS: u64 = HOUR_MS;
/// The longest pause that a server can ask for. Such an answer is not signed, so it must not
/// silence a cluster for longer.
const RETRY_AFTER_MOST_MS: u64 = 6 * HOUR_MS;
const HOUR_MS: u64 = 3_600_000;

#[derive(Debug)]
pub struct Courier {
    node: NodeId,
    phase: Phase,
    last_token: u64,
    /// Rounds without a good answer since the last good answer. An answer is good if the ledger can
    /// use the reply.
    failed_rounds: u32,
    /// The URL that gave the last good answer. It is asked first.
    good_url: Option<Url>,
    /// Whether the vendor's keys were requested since the last good answer or failed round. If the
    /// newest keys don't help, the attempt has failed.
    has_fetched_keys: bool,
    /// Operators can ask for a report at once. This is the last such request that the courier has
    /// noticed, in the form that [`Cloud::asked`] returns.
    heard_ask: Option<u64>,
    /// The enrolment that the courier uses. When an operator enters another code or URL, the courier
    /// tries it at once.
    enrolment: Option<Enrolment>,
    /// Whether this leader has finished the wait of `NEW_LEADER_SPREAD_MS`, or does not need it.
    has_waited: bool,
    effects: VecDeque<Effect>,
}

#[derive(Debug)]
enum Phase {
    /// Nothing to do until then, unless an operator asks for a report.
    Resting {
        until: Moment,
    },
    /// A command is being put into the log.
    Proposing {
        token: u64,
        give_up_at: Moment,
    },
    Calling(Call),
}

/// A round of requests to the License Nodes, one URL after another.
#[derive(Debug)]
struct Call {
    token: u64,
    give_up_at: Moment,
    url: Url,
    /// The URLs to ask if this one gives no good answer.
    others: VecDeque<Url>,
    failures: Vec<FailedAttempt>,
    /// The longest pause that a server has asked for in this round.
    retry_after_ms: u64,
    /// How many of the failures mean that a proxy has refused the report as too long.
    too_long: usize,
    /// Why the last reply was rejected. The courier then asks for the vendor's newest keys. If they
    /// don't help, it reports this reason.
    refused_reply: Option<String>,
}

impl Courier {
    #[must_use]
    pub fn new(node: NodeId, now: Now) -> Self {
        Self {
            node,
            phase: Phase::Resting { until: now.steady },
            last_token: 0,
            failed_rounds: 0,
            good_url: None,
            has_fetched_keys: false,
            heard_ask: None,
            enrolment: None,
            has_waited: false,
            effects: VecDeque::new(),
        }
    }

    /// Returns the effects since the last call, for the caller to perform.
    pub fn take_effects(&mut self) -> VecDeque<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// When to call [`Courier::on_tick`] next.
    #[must_use]
    pub fn next_wake(now: Now) -> Moment {
        now.steady + LOOK_EVERY_MS
    }

    /// `random` must be new random bytes in each call. The same is true for the other methods.
    pub fn on_tick(&mut self, now: Now, replica: &Replica, random: Drawn) {
        let cloud = replica.ledger.cloud();
        let asked = cloud.asked();
        let is_asked_anew = asked.is_some() && asked != self.heard_ask;
        let is_enrolled_anew = cloud.enrolment() != self.enrolment.as_ref();
        let is_busy = match &self.phase {
            Phase::Resting { until } => *until > now.steady && !is_asked_anew && !is_enrolled_anew,
            Phase::Proposing { give_up_at, .. } => *give_up_at > now.steady,
            Phase::Calling(call) => call.give_up_at > now.steady && !is_enrolled_anew,
        };
        if !is_busy {
            self.heard_ask = asked;
            if is_enrolled_anew {
                self.enrolment = cloud.enrolment().cloned();
                self.failed_rounds = 0;
            }
            self.go_on(now, &replica.ledger, random);
        }
    }

    /// Takes the outcome of a proposal. `None`: it is unknown whether the command was applied.
    pub fn on_proposed(&mut self, now: Now, token: u64, outcome: Option<&Outcome>) {
        let Phase::Proposing { token: proposed, .. } = self.phase else { return };
        if proposed == token {
            // After a refusal, the courier waits for a moment before it reads the ledger again. By
            // then, the ledger may show the reason.
            let is_done = outcome.is_some_and(|it| !matches!(it, Outcome::Refused(_)));
            let until = now.steady + if is_done { 0 } else { LOOK_EVERY_MS };
            self.phase = Phase::Resting { until };
        }
    }

    /// Takes the answer to the request with this `token`.
    pub fn on_answer(
        &mut self,
        now: Now,
        replica: &Replica,
        token: u64,
        answer: VendorCallOutcome,
        random: Drawn,
    ) {
        let Phase::Calling(call) = &mut self.phase else { return };
        if call.token != token {
            return;
        }
        let ledger = &replica.ledger;
        match answer {
            VendorCallOutcome::Keys(envelope) => {
                self.has_fetched_keys = true;
                let parser = ledger.exchange_parser();
                match ledger.newer_keys(&envelope, parser) {
                    Ok(_) => {
                        let install = CloudCommand::InstallKeys { envelope, parser };
                        self.propose(now, install);
                    }
                    Err(refusal) => {
                        let refused_reply = call.refused_reply.take();
                        let words = refused_reply.unwrap_or_else(|| refusal.to_string());
                        self.fail(now, ledger, Step::Reply, &words, 0, random);
                    }
                }
            }
            VendorCallOutcome::Reply(sealed) => {
                match ledger.settlement(&sealed, Series(number(&random))) {
                    Ok(settle) => {
                        self.good_url = Some(call.url.clone());
                        (self.failed_rounds, self.has_fetched_keys) = (0, false);
                        self.propose(now, settle);
                    }
                    // The vendor may have changed the key that signs replies.
                    Err(refusal) if !self.has_fetched_keys => {
                        call.refused_reply = Some(refusal.to_string());
                        self.has_fetched_keys = true;
                        self.call(now, VendorCall::FetchKeys);
                    }
                    Err(refusal) => {
                        self.fail(now, ledger, Step::Reply, &refusal.to_string(), 0, random);
                    }
                }
            }
            VendorCallOutcome::UnknownKey if !self.has_fetched_keys => {
                self.has_fetched_keys = true;
                self.call(now, VendorCall::FetchKeys);
            }
            VendorCallOutcome::UnknownKey => {
                let words = "the License Node does not know the key of the newest key set";
                self.fail(now, ledger, Step::Answer, words, 0, random);
            }
            VendorCallOutcome::Failed { step, words, retry_after_ms } => {
                self.fail(now, ledger, step, words.as_str(), retry_after_ms, random);
            }
            VendorCallOutcome::TooLong { words } => {
                call.too_long += 1;
                self.fail(now, ledger, Step::Proxy, words.as_str(), 0, random);
            }
        }
    }

    /// Continues from what the ledger says now.
    fn go_on(&mut self, now: Now, ledger: &Ledger, random: Drawn) {
        let cloud = ledger.cloud();
        self.phase = Phase::Resting { until: now.steady + LOOK_EVERY_MS };
        let Some(enrolment) = cloud.enrolment().filter(|it| !it.urls().is_empty()) else { return };
        // `flight` is a report that was cut and has no reply yet: it is sent again. Before the
        // first report, the courier asks for the vendor's keys.
        if cloud.flight().is_some() || cloud.keys().is_none() {
            let mut urls: VecDeque<Url> = enrolment.urls().iter().cloned().collect();
            if let Some(good) = urls.iter().position(|url| Some(url) == self.good_url.as_ref()) {
                urls.rotate_left(good);
            }
            self.begin_round(now, ledger, urls, random);
        } else if is_wanted(cloud, ledger) {
            self.propose(now, ledger.next_cut(random));
        } else if is_due(cloud, ledger) {
            if std::mem::replace(&mut self.has_waited, true) {
                self.propose(now, ledger.next_cut(random));
            } else {
                let spread_ms = scaled(ledger, NEW_LEADER_SPREAD_MS);
                self.phase = Phase::Resting { until: now.steady + number(&random) % spread_ms };
            }
        } else {
            // No report is overdue. The next one becomes due while this leader is running, so the
            // random wait of a new leader is not needed.
            self.has_waited = true;
        }
    }

    fn begin_round(&mut self, now: Now, ledger: &Ledger, mut urls: VecDeque<Url>, random: Drawn) {
        let Some(url) = urls.pop_front() else { return };
        self.phase = Phase::Calling(Call {
            // `Courier::call` sets the token and the deadline.
            token: 0,
            give_up_at: now.steady,
            url,
            others: urls,
            failures: Vec::new(),
            retry_after_ms: 0,
            too_long: 0,
            refused_reply: None,
        });
        self.send(now, ledger, random);
    }

    /// Sends the report to the current URL. If the vendor's keys are not known yet, this asks for
    /// the keys instead, because no report can be sealed without them.
    fn send(&mut self, now: Now, ledger: &Ledger, random: Drawn) {
        let vendor_call = match ledger.sealed_report(random) {
            Ok(sealed) => VendorCall::Exchange(sealed.bytes),
            Err(_) => VendorCall::FetchKeys,
        };
        self.call(now, vendor_call);
    }

    fn call(&mut self, now: Now, vendor_call: VendorCall) {
        let token = self.next_token();
        let Phase::Calling(call) = &mut self.phase else { return };
        (call.token, call.give_up_at) = (token, now.steady + CALL_MS);
        let url = call.url.clone();
        self.effects.push_back(Effect::Call { token, url, vendor_call });
    }

    fn fail(
        &mut self,
        now: Now,
        ledger: &Ledger,
        step: Step,
        words: &str,
        retry_after_ms: u64,
        random: Drawn,
    ) {
        let node = self.node;
        let Phase::Calling(call) = &mut self.phase else { return };
        call.retry_after_ms = call.retry_after_ms.max(retry_after_ms);
        call.failures.push(FailedAttempt {
            node,
            url: call.url.clone(),
            step,
            words: Words::of(words),
        });
        if let Some(next) = call.others.pop_front() {
            call.url = next;
            self.send(now, ledger, random);
            return;
        }
        // An activation code works once. If another server has received the first report, and its reply is
        // lost, only the same report gets that reply.
        let is_new = ledger.cloud().enrolment().is_some_and(|it| it.is_new());
        let enough = if is_new { call.failures.len() } else { 1 };
        if call.too_long >= enough
            && let Some(shorter) = ledger.shorter_cut(random)
        {
            self.propose(now, shorter);
            return;
        }
        let failures = std::mem::take(&mut call.failures);
        let retry_after_ms = call.retry_after_ms.min(RETRY_AFTER_MOST_MS);
        let spread_ms = RETRY_SPREAD_MS << self.failed_rounds.min(10);
        let spread_ms = spread_ms.min(RETRY_SPREAD_MOST_MS);
        let rest_ms = RETRY_LEAST_MS + number(&random) % spread_ms;
        let rest_ms = scaled(ledger, rest_ms.max(retry_after_ms));
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        self.has_fetched_keys = false;
        // Nothing depends on the outcome of this proposal, so the courier does not wait for it.
        let (token, command) = (self.next_token(), CloudCommand::NoteFailures { failures });
        self.effects.push_back(Effect::Propose { token, command: Command::Cloud(command) });
        self.phase = Phase::Resting { until: now.steady + rest_ms };
    }

    fn propose(&mut self, now: Now, command: CloudCommand) {
        let token = self.next_token();
        self.phase = Phase::Proposing { token, give_up_at: now.steady + PROPOSAL_MS };
        self.effects.push_back(Effect::Propose { token, command: Command::Cloud(command) });
    }

    fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }
}

/// Whether to make a report at once, however recent the last one is.
fn is_wanted(cloud: &Cloud, ledger: &Ledger) -> bool {
    let is_new = cloud.enrolment().is_some_and(|it| it.is_new());
    is_new || cloud.asked().is_some() || ledger.has_rows_left()
}

fn is_due(cloud: &Cloud, ledger: &Ledger) -> bool {
    let Some(answered_ms) = cloud.answered_ms() else { return true };
    let cluster = ledger.founding().map(|founding| founding.cluster).unwrap_or_default();
    // The spread is computed from the cluster's id and the number of the last report, so that each
    // leader gets the same result.
    let last = cloud.last_seq().to_be_bytes();
    let hash = Sha256::new().chain_update(cluster.0).chain_update(last).finalize();
    let spread_ms = number(&Drawn(hash.into())) % DUE_SPREAD_MS;
    ledger.clock_ms() >= answered_ms.saturating_add(scaled(ledger, DUE_MS + spread_ms))
}

/// Shortens a time for test clusters, whose days are shorter. The result is not shorter than
/// `LOOK_EVERY_MS`, unless `ms` is.
fn scaled(ledger: &Ledger, ms: u64) -> u64 {
    let scaled = u128::from(ms) * u128::from(ledger.day_ms()) / u128::from(DAY_MS);
    u64::try_from(scaled).unwrap_or(ms).max(LOOK_EVERY_MS.min(ms)).max(1)
}

/// Makes a number from the last 8 bytes.
fn number(Drawn(bytes): &Drawn) -> u64 {
    bytes.iter().rev().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}
