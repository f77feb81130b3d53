//! A phone line: callers arrive, and each checks out units, holds them, and checks them in.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leasehold_client::{CheckoutOptions, Client, Guard, Usage};
use leasehold_clock::Clock;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{GrantedCheckout, GroupSettings, Record, lock};
use crate::rng::SeededRng;
use crate::use_log::FailedCall;

/// The pause between a failed checkout and a caller's next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default)]
pub struct Call {
    /// The features and units that it checks out.
    pub features: Vec<(&'static str, u64)>,
    pub duration: Duration,
    /// How long the checkout waits for units that are in use.
    pub wait_ms: u64,
    /// When the line's next caller arrives. `None`: when this call is over.
    pub next_caller_after: Option<Duration>,
}

pub struct Line {
    pub first_caller_after: Duration,
    pub redialing: RedialPolicy,
    pub next_call: Box<dyn FnMut(&mut SeededRng) -> Call + Send>,
}

/// Which denied callers try again. The others give up, and their line stays idle for as long as the
/// call would have lasted. So they arrive at the same rate during a fault, and each counts once.
#[derive(Clone, Copy, Debug)]
pub enum RedialPolicy {
    EveryCaller,
    /// The first callers of all lines arrive together.
    FirstCaller,
    Never,
}

/// An engine whose lines are alike, and have one call after another.
#[derive(Clone, Copy, Debug)]
pub struct CallPattern {
    /// The features and units that each call checks out.
    pub features: &'static [(&'static str, u64)],
    /// The number of lines.
    pub concurrent_calls: usize,
    /// The minimum and maximum duration of a call.
    pub duration_range_ms: (u64, u64),
    /// How long a checkout waits for units that are in use.
    pub wait_ms: u64,
}

/// What the calls of one engine share.
pub(super) struct Caller {
    pub(super) client: Client,
    pub(super) site: String,
    pub(super) settings: GroupSettings,
    pub(super) record: Arc<Record>,
    pub(super) stop: watch::Receiver<bool>,
}

impl CallPattern {
    pub(super) fn line(self, redialing: RedialPolicy) -> Line {
        let (min_ms, max_ms) = self.duration_range_ms;
        let next_call = move |rng: &mut SeededRng| Call {
            features: self.features.to_vec(),
            duration: Duration::from_millis(min_ms + rng.below(max_ms - min_ms + 1)),
            wait_ms: self.wait_ms,
            next_caller_after: None,
        };
        Line { first_caller_after: Duration::ZERO, redialing, next_call: Box::new(next_call) }
    }
}

impl Line {
    pub(super) async fn run(mut self, caller: Arc<Caller>, mut rng: SeededRng) {
        let mut overlapping_calls = JoinSet::new();
        let mut has_had_a_call = false;
        caller.pause(self.first_caller_after).await;
        while !*caller.stop.borrow() {
            let call = (self.next_call)(&mut rng);
            if let Some(interval) = call.next_caller_after {
                let own_caller = Arc::clone(&caller);
                overlapping_calls.spawn(async move { own_caller.make(&call).await });
                while overlapping_calls.try_join_next().is_some() {}
                caller.pause(interval).await;
            } else if caller.make(&call).await {
                has_had_a_call = true;
            } else {
                let redials = match self.redialing {
                    RedialPolicy::EveryCaller => true,
                    RedialPolicy::FirstCaller => !has_had_a_call,
                    RedialPolicy::Never => false,
                };
                caller.pause(if redials { RETRY_PAUSE } else { call.duration }).await;
            }
        }
        overlapping_calls.join_all().await;
        caller.client.flush().await;
    }
}

impl Caller {
    /// Returns whether the call got its license.
    async fn make(&self, call: &Call) -> bool {
        let Some(guard) = self.check_out(call).await else { return false };
        if self.settings.reports_usage {
            guard.usage(call.features[0].0, Usage { recognitions: 1, ..Usage::default() });
        }
        let first_deadline_ms = guard.deadline_ms().unwrap_or(0);
        let mut end = std::pin::pin!(self.pause(call.duration));
        let has_lapsed_early = tokio::select! {
            _ = guard.lapsed() => true,
            () = &mut end => false,
        };
        lock(&self.record.counts).lost += u64::from(has_lapsed_early || !guard.is_valid());
        if has_lapsed_early {
            end.await;
        }
        let mut counts = lock(&self.record.counts);
        counts.ended += 1;
        counts.outlived_a_lifetime += u64::from(Clock::Steady.now() > first_deadline_ms);
        // The guard checks in without waiting. After a kill that may take seconds, and the line's
        // next caller would arrive late.
        true
    }

    async fn check_out(&self, call: &Call) -> Option<Guard> {
        lock(&self.record.counts).asked += 1;
        let options = CheckoutOptions { wait_ms: call.wait_ms, build_date: None };
        let (asked_at, asked_ms) = (Instant::now(), Clock::Steady.now());
        let answer = self.client.checkout_for(self.settings.tenant, &call.features, options).await;
        let (took, now_ms) = (asked_at.elapsed(), Clock::Steady.now());
        let mut counts = lock(&self.record.counts);
        if let Err(error) = &answer {
            counts.count_denied(error);
        }
        match &answer {
            _ if self.settings.keeps_only_counts => {}
            Ok(_) => {
                let site = self.site.clone();
                counts.granted.push(GrantedCheckout { site, asked_ms, granted_ms: now_ms, took });
            }
            Err(error) => {
                let refused = FailedCall::refused(error, call.features[0].0, asked_ms, now_ms);
                self.record.use_log.add_refused_caller(refused);
                counts.errors.push((now_ms, error.clone()));
            }
        }
        answer.ok()
    }

    /// Ends early if the engines have to stop.
    async fn pause(&self, duration: Duration) {
        let mut stop = self.stop.clone();
        let _ = tokio::time::timeout(duration, stop.wait_for(|stopped| *stopped)).await;
    }
}
