//! Checks the numbers that operators see of real processes, with [`leasehold_history_check`].
//!
//! ```text
//!  engines ──▶ UseLog ──▶ Truth ──▶ answers ◀── JSON of history, denials, who and outage list
//!  the test ── faults ──────┘         └──▶ Verdict
//! ```
//!
//! The truth comes only from the engines and from the test's own actions. The nodes may mark a
//! number as not exact, but only near a fault. All other time is *calm*, and a run must have a calm
//! minute.

pub mod answers;
mod truth;
mod verdict;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_history_check::MINUTE_MS;
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::UseInterval;
use leasehold_types::entitlement::Date;
use serde_json::Value;

use self::truth::{CLOCK_ERROR_MS, DECISION_MS};
use crate::cli::run_cli;
use crate::cluster::Cluster;
use crate::wait::{sleep_for, wait_until};

pub use answers::EngineHolding;
pub use truth::{Fault, Truth};
pub use verdict::{CountTally, Verdict};

/// Watches one cluster. All times are on the engines' steady clock.
#[derive(Debug)]
pub struct HistoryCheck {
    use_log: Arc<UseLog>,
    started_ms: u64,
    /// After a fault, old leases and checkouts end within this time, and callers are decided.
    settling_ms: u64,
    truth: Truth,
    verdict: Verdict,
}

/// A new leader doubts its count for a minute if calls have just lost their license.
const SETTLING_AFTER_LOSSES_MS: u64 = 65_000;
/// `who` asks the nodes at slightly different times, so it may miss a moving call, or list it twice.
/// This is much shorter than the time for which a node holds back the units of such a call.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(4);
/// The history is usually this far behind the present, and at most [`RECORDING_TIMEOUT`].
const RECORDING_LAG_MS: u64 = 4_000;
const RECORDING_TIMEOUT: Duration = Duration::from_secs(30);

impl HistoryCheck {
    /// Starts to watch a cluster that has just formed. The nodes' wall clocks are `clock_shift_ms`
    /// ahead of this machine's.
    #[must_use]
    pub fn new(cluster: &Cluster, use_log: &Arc<UseLog>, clock_shift_ms: i64) -> Self {
        let (now_ms, wall_ms) = Clock::Steady.reading();
        let unix_offset_ms = (wall_ms + clock_shift_ms).cast_unsigned() - now_ms;
        let timings = cluster.settings.timings;
        // Nodes were missing until now.
        let formation = Fault { span_ms: 0..now_ms, settled_ms: now_ms + DECISION_MS };
        Self {
            use_log: Arc::clone(use_log),
            started_ms: now_ms,
            settling_ms: timings.lease_ms + timings.checkout_ttl_ms + DECISION_MS,
            truth: Truth { unix_offset_ms, faults: vec![formation], ..Truth::default() },
            verdict: Verdict::default(),
        }
    }

    /// For faults that lose grants or check-ins. The cluster takes such a checkout for a call that
    /// may have lost its license, although no engine saw one.
    #[must_use]
    pub fn with_lost_answers(self) -> Self {
        Self { settling_ms: self.settling_ms.max(SETTLING_AFTER_LOSSES_MS), ..self }
    }

    /// Notes that a license set is in force during `span_ms`. Only such features are checked.
    pub fn note_units_in_force(&mut self, features: &[(&str, u64)], span_ms: Range<u64>) {
        let lines = features.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
        let Range { start: from_ms, end: until_ms } = span_ms;
        self.truth.in_force.push(UseInterval { lines, from_ms, until_ms });
    }

    /// Notes a fault that has just been repaired.
    pub fn note_fault_since(&mut self, from_ms: u64) {
        let now_ms = Clock::Steady.now();
        let is_recent = |at_ms: u64| from_ms < at_ms + SETTLING_AFTER_LOSSES_MS;
        let has_losses = self.use_log.lost_calls().iter().any(|call| is_recent(call.until_ms));
        let settling_ms = if has_losses { SETTLING_AFTER_LOSSES_MS } else { self.settling_ms };
        let settled_ms = now_ms + settling_ms;
        self.truth.faults.push(Fault { span_ms: from_ms..now_ms, settled_ms });
    }

    /// Notes that no node can have granted a license from `from_ms` until now.
    pub fn note_outage_since(&mut self, from_ms: u64) {
        self.truth.outages_ms.push(from_ms..Clock::Steady.now());
    }

    /// The time of day on the nodes' clocks.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        Clock::Steady.now() + self.truth.unix_offset_ms
    }

    /// Waits until the next calm minute of the history has begun.
    pub async fn wait_for_calm_minute(&self) {
        let calm_ms = self.truth.calm_from_ms().max(Clock::Steady.now());
        sleep_until(self.truth.next_minute_ms(calm_ms) + 2 * CLOCK_ERROR_MS).await;
    }

    /// Compares `who` at node `via` with what the engines hold. No call may begin or end meanwhile.
    pub async fn check_holders(
        &mut self,
        cluster: &mut Cluster,
        via: u64,
        holdings: &[EngineHolding],
    ) {
        let started_at = Instant::now();
        loop {
            let is_last_look = started_at.elapsed() > HOLDERS_TIMEOUT;
            let asked_ms = Clock::Steady.now();
            let Some(who) = self.ask(cluster, via, "who --by engine").await else { return };
            let objections = answers::holders(holdings, &who, &(asked_ms..Clock::Steady.now()));
            if objections.is_empty() || is_last_look {
                self.verdict.objections.extend(objections);
                return;
            }
        }
    }

    /// Waits for the end of this minute, and checks what node `via` says about the time until then.
    ///
    /// # Panics
    /// If the node has no history of that minute soon.
    pub async fn check(&mut self, cluster: &mut Cluster, via: u64) -> Verdict {
        let until_ms = self.truth.next_minute_ms(Clock::Steady.now());
        let [from_unix_ms, until_unix_ms] =
            [self.started_ms, until_ms].map(|at_ms| at_ms + self.truth.unix_offset_ms);
        sleep_until(until_ms + RECORDING_LAG_MS).await;
        let command = format!("history --by minute --from {}", format_minute(from_unix_ms));
        let history = wait_until("the last minute is recorded", RECORDING_TIMEOUT, async || {
            let history = run_for_json(cluster, via, &command).await.expect("a history");
            let last = history["rows"].as_array()?.last()?;
            let is_later = last["from_unix_s"].as_u64()? * 1_000 >= until_unix_ms;
            (is_later && last["known_s"] != 0).then_some(history)
        })
        .await;
        let outages = self.ask(cluster, via, "outage list").await.unwrap_or_default();
        let mut denials = Vec::new();
        for feature in self.truth.features() {
            let answer = self.ask(cluster, via, &format!("denials {feature} --limit 10000")).await;
            denials.extend(answer.map(|answer| (feature, answer)));
        }
        self.truth.uses = self.use_log.intervals();
        self.truth.refused_callers = self.use_log.refused_callers();
        self.truth.lost_calls = self.use_log.lost_calls();
        // The directory stays if the test fails.
        let evidence = format!("{history:#}\n{outages:#}\n{denials:?}\n{:?}\n", self.truth);
        std::fs::write(cluster.path("history-check.txt"), evidence).expect("a temporary directory");

        let mut verdict = std::mem::take(&mut self.verdict);
        answers::history(&self.truth, &history, &(self.started_ms..until_ms), &mut verdict);
        verdict.objections.extend(answers::outages(&self.truth, &history, &outages));
        for (feature, answer) in &denials {
            verdict.objections.extend(answers::denials(&self.truth, feature, answer, until_ms));
        }
        verdict
    }

    /// A command that fails is one more objection, so that the other commands are still checked.
    async fn ask(&mut self, cluster: &mut Cluster, via: u64, command: &str) -> Option<Value> {
        let answer = run_for_json(cluster, via, command).await;
        answer.map_err(|objection| self.verdict.objections.push(objection)).ok()
    }
}

async fn run_for_json(cluster: &mut Cluster, via: u64, command: &str) -> Result<Value, String> {
    let arguments: Vec<&str> = command.split(' ').chain(["--output", "json"]).collect();
    let output = run_cli(cluster, via, "admin", &arguments).await;
    let answer = serde_json::from_str(&output.stdout).ok().filter(|_| output.code == Some(0));
    answer.ok_or_else(|| format!("`{command}` has failed: {output:?}"))
}

async fn sleep_until(at_ms: u64) {
    sleep_for(Duration::from_millis(at_ms.saturating_sub(Clock::Steady.now()))).await;
}

/// Such as `2026-11-14T23:59+00:00`.
fn format_minute(unix_ms: u64) -> String {
    let day = Date::from_unix_ms(unix_ms.cast_signed()).expect("a date of our time");
    let minute = (unix_ms - day.start_ms()) / MINUTE_MS;
    format!("{day}T{:02}:{:02}+00:00", minute / 60, minute % 60)
}

/// Reads a time such as `2026-11-14T23:59:30Z`.
fn parse_unix_ms(text: &str) -> Option<u64> {
    let (day, time) = text.strip_suffix('Z')?.split_once('T')?;
    let add_part = |sum: u64, part: &str| Some(sum * 60 + part.parse::<u64>().ok()?);
    Some(day.parse::<Date>().ok()?.start_ms() + time.split(':').try_fold(0, add_part)? * 1_000)
}
