//! Latency probes for the slow path of a checkout, and the demo's final check for leaked units.
//!
//! A *unit* is one concurrent license for a feature. A node normally grants from units that it
//! already holds. If it has too few, it must first *draw* more: it gets them from the leader. To
//! measure that, an extra client (an *engine*) at each site asks for more units than its node keeps
//! free.
//!
//! At the end of the demo, one client checks out all units at the same time, to show that each is
//! free again, and that a full pool denies.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use leasehold_client::{CheckoutOptions, Client, ClientConfig, Guard};
use leasehold_clock::Clock;
use serde::Serialize;
use tokio::task::JoinSet;

use super::SITES;
use super::engines::Engines;
use super::licenses::{HOME_SITE, LINE_FEATURES, PROBE_FEATURES};

/// The engines that measure draws, one for each site. They are idle most of the time.
#[derive(Debug)]
pub(super) struct DrawProbes {
    clients: Vec<Client>,
    recorded: Arc<Mutex<Vec<Draw>>>,
    in_flight: JoinSet<()>,
}

/// A checkout for which the node had to draw units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Draw {
    /// The index of the engine's site.
    pub site: usize,
    /// When the engine asked, on the clock that all engines of the demo share.
    pub asked_ms: u64,
    /// Time from the request to the grant, with all attempts.
    pub took_ms: u64,
    /// Whether the engine asked at the moment when a node was killed.
    pub at_a_kill: bool,
}

/// How many units a probe asks for. This is more than a node keeps free for an idle feature, so the
/// node has to draw.
const PROBE_UNITS: u64 = 5;
/// The time between two probes. The node must have returned the units of one probe to the leader,
/// or it would not need to draw for the next. A node keeps as many free units as it granted in the
/// last 6 s, and returns the rest within a few heartbeats.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(8);
/// How long a probe waits after a denial before it retries.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A draw that takes longer has failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

impl DrawProbes {
    /// `configs` holds the configuration of an engine at each site.
    pub(super) fn new(engines: &Engines, configs: &[ClientConfig]) -> anyhow::Result<Self> {
        let clients = configs.iter().map(|config| engines.group.connect(config));
        Ok(Self {
            clients: clients.collect::<Result<_, _>>()?,
            recorded: Arc::default(),
            in_flight: JoinSet::new(),
        })
    }

    /// Starts a checkout at a site, in the background, for which the node must draw units.
    pub(super) fn start_probe(&mut self, site: usize, at_a_kill: bool) {
        let client = self.clients[site].clone();
        let recorded = Arc::clone(&self.recorded);
        let asked_ms = Clock::Steady.now();
        let started_at = Instant::now();
        self.in_flight.spawn(async move {
            let [feature_while_healthy, feature_after_kill] = PROBE_FEATURES;
            let feature = if at_a_kill { feature_after_kill } else { feature_while_healthy };
            while started_at.elapsed() < PROBE_TIMEOUT {
                if let Ok(checkout) = client.checkout(&[(feature, PROBE_UNITS)]).await {
                    let took_ms =
                        u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
                    lock(&recorded).push(Draw { site, asked_ms, took_ms, at_a_kill });
                    // An error does not matter. The final check shows whether all units are free.
                    let _ = checkout.checkin().await;
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Returns the draws that were granted so far.
    pub(super) fn recorded(&self) -> Vec<Draw> {
        lock(&self.recorded).clone()
    }

    /// Waits until no probe is in flight, and flushes the clients.
    pub(super) async fn finish(&mut self) {
        while self.in_flight.join_next().await.is_some() {}
        for client in &self.clients {
            client.flush().await;
        }
    }
}

fn lock(recorded: &Mutex<Vec<Draw>>) -> MutexGuard<'_, Vec<Draw>> {
    recorded.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long a checkout of the final check may wait for units. By then, no unit is frozen (held back
/// after a node's lease ended), and the leader recalls idle units from other nodes well within this
/// time.
const FINAL_CHECKOUT_WAIT_MS: u64 = 10_000;
/// Each feature gets a second attempt, in case an answer was lost.
const FINAL_CHECKOUT_ATTEMPTS: usize = 2;

/// Checks out all units of every feature at the same time. Returns the features for which that
/// failed, with their units. The client runs at [`HOME_SITE`], because some of the licenses are for
/// that site only.
pub(super) async fn check_out_all_units(
    engines: &Engines,
    configs: &[ClientConfig],
    entitled: &BTreeMap<String, u64>,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let home_site_index = SITES.iter().position(|site| *site == HOME_SITE).unwrap_or(0);
    let client = engines.group.connect(&configs[home_site_index])?;
    let mut checkouts = Vec::new();
    let mut missing = BTreeMap::new();
    for (feature, units) in entitled {
        match check_out_with_retry(&client, feature, *units).await {
            Some(checkout) => checkouts.push(checkout),
            None => {
                missing.insert(feature.clone(), *units);
            }
        }
    }
    if missing.is_empty() {
        let one_more = client.checkout(&[(LINE_FEATURES[0], 1)]).await;
        anyhow::ensure!(one_more.is_err(), "a caller got a license although all were in use");
    }
    // Dropping a `Guard` checks its units in.
    drop(checkouts);
    client.flush().await;
    Ok(missing)
}

/// Returns the line of the summary. `missing` is the result of [`check_out_all_units`].
pub(super) fn free_again_text(missing: &BTreeMap<String, u64>) -> String {
    if missing.is_empty() {
        return "every unit of every feature could be checked out, and no more".to_owned();
    }
    let missing = missing.iter().map(|(feature, units)| format!("{units} of {feature}"));
    format!("FAILED: {} could not be checked out", missing.collect::<Vec<_>>().join(", "))
}

async fn check_out_with_retry(client: &Client, feature: &str, units: u64) -> Option<Guard> {
    for _ in 0..FINAL_CHECKOUT_ATTEMPTS {
        let options =
            CheckoutOptions { wait_ms: FINAL_CHECKOUT_WAIT_MS, ..CheckoutOptions::default() };
        if let Ok(checkout) = client.checkout_with(&[(feature, units)], options).await {
            return Some(checkout);
        }
    }
    None
}
