//! The benchmark's closed-loop load generator. Each worker acts as a license client: it checks
//! units out, checks them in again, and starts the next cycle as soon as it has the answer. A
//! measurement yields throughput, checkout latency and the server's CPU time.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use leasehold_client::connection::Connection;
use leasehold_client::new_request_id;
use leasehold_display::reason_name;
use leasehold_wire::v1;
use leasehold_wire::v1::{checkin_answer, checkout_answer};
use tokio::task::JoinSet;

use super::report::LatencySamples;
use super::threads::MeasuredServer;

/// The number of workers, and the number of items in each of their requests. Each item is one
/// checkout of one unit (one license).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    pub concurrency: usize,
    pub items: usize,
}

/// The result of one run.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadMeasurement {
    /// Items that were checked out and checked in again, per second.
    pub(super) checkouts_per_s: f64,
    /// The server's processor time for a checkout and its check-in.
    pub(super) cpu_us: Option<f64>,
    /// How long the checkout requests took.
    pub(super) latencies: LatencySamples,
}

/// How long a checkout may wait if the node has no free unit and must get some from the leader.
const CHECKOUT_WAIT_MS: u64 = 2_000;

impl Load {
    /// Runs this load for `warm_up`, and then measures it for `run`. The workers are spread evenly
    /// over `connections`.
    pub(super) async fn measure(
        &self,
        server: MeasuredServer,
        connections: &[Connection],
        feature: &str,
        warm_up: Duration,
        run: Duration,
    ) -> anyhow::Result<LoadMeasurement> {
        let measure_from = Instant::now() + warm_up;
        let measure_until = measure_from + run;
        let mut workers = JoinSet::new();
        for index in 0..self.concurrency {
            let connection = &connections[index % connections.len()];
            let worker = LoadWorker::new(connection, feature, self.items)?;
            workers.spawn(worker.run(measure_from, measure_until));
        }
        // CPU time that the server uses during the warm-up must not count.
        tokio::time::sleep_until(measure_from.into()).await;
        let cpu_before = server.cpu_time();
        let mut cycles = 0;
        let mut latencies = LatencySamples::default();
        while let Some(joined) = workers.join_next().await {
            let (worker_cycles, worker_latencies) = joined.context("a worker has panicked")??;
            cycles += worker_cycles;
            latencies.append(worker_latencies);
        }
        let items = u32::try_from(cycles * self.items).unwrap_or(u32::MAX);
        let cpu =
            server.cpu_time().zip(cpu_before).map(|(after, before)| after.saturating_sub(before));
        let cpu_us = cpu.map(|cpu| cpu.as_secs_f64() * 1e6 / f64::from(items.max(1)));
        Ok(LoadMeasurement {
            checkouts_per_s: f64::from(items) / run.as_secs_f64(),
            cpu_us,
            latencies,
        })
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { concurrency, items } = self;
        let items = if *items == 1 { "1 item".to_owned() } else { format!("{items} items") };
        write!(f, "{items} a call, {concurrency} at a time")
    }
}

/// Checks out one unit and checks it in again. Returns the answer to the checkout.
pub(super) async fn check_out_and_in(
    connection: &Connection,
    feature: &str,
) -> anyhow::Result<v1::CheckoutAnswer> {
    let mut worker = LoadWorker::new(connection, feature, 1)?;
    let answers = worker.check_out().await?;
    let granted = answers.first().cloned().context("the node gave no answer")?;
    worker.check_in(answers).await?;
    Ok(granted)
}

/// One simulated client, with one request in flight at a time.
pub(super) struct LoadWorker {
    connection: Connection,
    feature: String,
    /// The number of checkouts in each request.
    pub(super) items: usize,
    /// Random bytes. A request id consists of the first 8 of them, followed by `request_count`.
    request_id_prefix: [u8; 16],
    request_count: u64,
}

impl LoadWorker {
    pub(super) fn new(
        connection: &Connection,
        feature: &str,
        items: usize,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            connection: connection.clone(),
            feature: feature.to_owned(),
            items,
            request_id_prefix: new_request_id()?,
            request_count: 0,
        })
    }

    /// Checks out and checks in until `measure_until`. Returns how many of these cycles ended
    /// between `measure_from` and `measure_until`, and the durations of the checkout requests that
    /// began after `measure_from`.
    async fn run(
        mut self,
        measure_from: Instant,
        measure_until: Instant,
    ) -> anyhow::Result<(usize, LatencySamples)> {
        let mut cycles = 0;
        let mut latencies = LatencySamples::default();
        loop {
            let started_at = Instant::now();
            if started_at >= measure_until {
                return Ok((cycles, latencies));
            }
            let answers = self.check_out().await?;
            let checkout_latency = started_at.elapsed();
            self.check_in(answers).await?;
            let ended_at = Instant::now();
            if started_at >= measure_from {
                latencies.add(checkout_latency);
            }
            if ended_at >= measure_from && ended_at < measure_until {
                cycles += 1;
            }
        }
    }

    pub(super) async fn check_out(&mut self) -> anyhow::Result<Vec<v1::CheckoutAnswer>> {
        let items = (0..self.items).map(|_| self.next_item()).collect();
        Ok(self.connection.checkout(items).await?)
    }

    pub(super) async fn check_in(&self, answers: Vec<v1::CheckoutAnswer>) -> anyhow::Result<()> {
        let items = answers.into_iter().map(|answer| {
            // The receipt is the opaque token that identifies the checkout.
            let receipt = require_grant(answer)?.receipt;
            Ok(v1::CheckinItem { receipt, ..v1::CheckinItem::default() })
        });
        let answers = self.connection.checkin(items.collect::<anyhow::Result<_>>()?).await?;
        for answer in answers {
            if !matches!(answer.answer, Some(checkin_answer::Answer::Accepted(_))) {
                bail!("a check-in was denied: {answer:?}");
            }
        }
        Ok(())
    }

    fn next_item(&mut self) -> v1::CheckoutItem {
        self.request_count += 1;
        let mut id = self.request_id_prefix;
        id[8..].copy_from_slice(&self.request_count.to_be_bytes());
        v1::CheckoutItem {
            request_id: id.to_vec().into(),
            lines: vec![v1::CheckoutLine { feature: self.feature.clone(), units: 1 }],
            wait_ms: CHECKOUT_WAIT_MS,
            ..v1::CheckoutItem::default()
        }
    }
}

/// Returns the grant in `answer`. A denial is an error and ends the measurement, because a denial
/// takes less time than a grant and would make the result look too good.
pub(super) fn require_grant(answer: v1::CheckoutAnswer) -> anyhow::Result<v1::Granted> {
    match answer.answer {
        Some(checkout_answer::Answer::Granted(granted)) => Ok(granted),
        Some(checkout_answer::Answer::Denied(denied)) => {
            bail!(
                "a checkout was denied ({}): the node needs a free unit for each item of all \
                 requests at a time",
                reason_name(denied.reason())
            )
        }
        None => bail!("this program does not know the node's answer"),
    }
}
