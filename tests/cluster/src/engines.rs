//! Engines that make calls through the SDK until the test stops them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use leasehold_client::{CheckoutError, CheckoutOptions, Client, ClientConfig, Denial};
use leasehold_clock::Clock;
use leasehold_rig::dice::Dice;
use leasehold_rig::record::Record;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Engines that make calls, and the record of these calls.
#[derive(Debug)]
pub struct Engines {
    record: Arc<Record>,
    engines: Arc<AtomicUsize>,
    denials: Denials,
    waits: Waits,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

/// The errors of failed checkouts, each with the engine's time. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Denials(Arc<Mutex<Vec<(u64, CheckoutError)>>>);

/// How long engines waited for the checkouts that they were granted. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<Vec<Duration>>>);

/// How an engine makes its calls.
#[derive(Clone, Copy, Debug)]
pub struct Habits {
    /// The features and units that each call checks out.
    pub features: &'static [(&'static str, u64)],
    /// Calls at the same time.
    pub calls: usize,
    /// How long a call takes: at least, at most.
    pub call_ms: (u64, u64),
    /// How long a checkout waits for units that are in use.
    pub wait_ms: u64,
}

/// The pause between a failed checkout and the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Engines {
    #[must_use]
    pub fn new() -> Self {
        let stop = watch::Sender::new(false);
        Self {
            record: Arc::default(),
            engines: Arc::default(),
            denials: Denials::default(),
            waits: Waits::default(),
            stop,
            tasks: JoinSet::new(),
        }
    }

    /// A group without engines yet, with the same record. Its engines replace those of this group.
    #[must_use]
    pub fn successors(&self) -> Self {
        Self {
            record: Arc::clone(&self.record),
            engines: Arc::clone(&self.engines),
            denials: self.denials.clone(),
            waits: self.waits.clone(),
            ..Self::new()
        }
    }

    #[must_use]
    pub fn record(&self) -> &Arc<Record> {
        &self.record
    }

    #[must_use]
    pub fn denials(&self) -> &Denials {
        &self.denials
    }

    #[must_use]
    pub fn waits(&self) -> &Waits {
        &self.waits
    }

    /// A client whose calls are recorded, for calls that a test makes itself.
    ///
    /// # Panics
    /// If the configuration is wrong.
    #[must_use]
    pub fn client(&self, config: &ClientConfig) -> Client {
        let witness = self.record.witness(self.engines.fetch_add(1, Ordering::Relaxed));
        Client::connect_with(config, Clock::Steady, Some(witness)).expect("a valid configuration")
    }

    /// Adds engines, each with a connection of its own.
    pub fn add(&mut self, engines: usize, config: &ClientConfig, habits: Habits) {
        for _ in 0..engines {
            let client = self.client(config);
            for _ in 0..habits.calls {
                let seed = u64::try_from(self.tasks.len()).expect("few tasks");
                let caller = Caller {
                    habits,
                    dice: Dice::new(seed),
                    denials: self.denials.clone(),
                    waits: self.waits.clone(),
                };
                self.tasks.spawn(caller.run(client.clone(), self.stop.subscribe()));
            }
        }
    }

    /// Ends every call now, and waits until all engines have stopped.
    ///
    /// # Panics
    /// If an engine panicked.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("an engine does not panic");
        }
    }
}

impl Default for Engines {
    fn default() -> Self {
        Self::new()
    }
}

impl Denials {
    /// Only the denials by nodes, without other errors.
    #[must_use]
    pub fn denied(&self) -> Vec<Denial> {
        let is_denial = |(_, error): (u64, CheckoutError)| match error {
            CheckoutError::Denied(denial) => Some(denial),
            CheckoutError::Unavailable { .. }
            | CheckoutError::Overloaded { .. }
            | CheckoutError::Stopped => None,
        };
        self.all().into_iter().filter_map(is_denial).collect()
    }

    /// All errors, each with the engine's time.
    #[must_use]
    pub fn all(&self) -> Vec<(u64, CheckoutError)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn add(&self, error: CheckoutError) {
        let now = Clock::Steady.now();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((now, error));
    }
}

impl Waits {
    /// The waits since the last call of this function, the shortest first.
    #[must_use]
    pub fn take_sorted(&self) -> Vec<Duration> {
        let mut waits = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        waits.sort_unstable();
        waits
    }

    fn add(&self, took: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(took);
    }
}

struct Caller {
    habits: Habits,
    dice: Dice,
    denials: Denials,
    waits: Waits,
}

impl Caller {
    async fn run(mut self, client: Client, mut stop: watch::Receiver<bool>) {
        while !*stop.borrow() {
            let options = CheckoutOptions { wait_ms: self.habits.wait_ms, build_date: None };
            let asked = Instant::now();
            let pause = match client.checkout_with(self.habits.features, options).await {
                Ok(guard) => {
                    self.waits.add(asked.elapsed());
                    pause(self.call_length(), &mut stop).await;
                    drop(guard);
                    continue;
                }
                Err(error) => {
                    self.denials.add(error);
                    RETRY_PAUSE
                }
            };
            self::pause(pause, &mut stop).await;
        }
        client.flush().await;
    }

    /// The duration of the next call. It is random, but the same in every run.
    fn call_length(&mut self) -> Duration {
        let (least, most) = self.habits.call_ms;
        Duration::from_millis(least + self.dice.below(most - least + 1))
    }
}

/// Waits for `duration`, or until the engines have to stop.
async fn pause(duration: Duration, stop: &mut watch::Receiver<bool>) {
    // The result does not matter: the caller looks at `stop` itself.
    let _ = tokio::time::timeout(duration, stop.wait_for(|stopped| *stopped)).await;
}
