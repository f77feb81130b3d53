//! A load generator: simulated engines that make calls through the SDK until the test stops them.
//!
//! An engine is a licensed program, such as a speech recognizer. For each phone call it checks out
//! units, holds them for a random time, and checks them in. The SDK reports every use to a shared
//! [`UseLog`], from which tests see whether a call lost its license or units were over-issued.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use leasehold_client::{CheckoutError, CheckoutOptions, Client, ClientConfig, Denial, Usage};
use leasehold_clock::Clock;
use leasehold_local_cluster::rng::SeededRng;
use leasehold_local_cluster::use_log::{FailedCall, UseLog};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::certified::vendor_keys;

/// A group of simulated engines, with the log of their calls.
#[derive(Debug)]
pub struct EngineGroup {
    use_log: Arc<UseLog>,
    /// The site of each engine, by its number in the use log.
    sites: Arc<Mutex<Vec<String>>>,
    errors: CheckoutErrorLog,
    waits: CheckoutWaits,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
    verifies_vendor: bool,
    /// The tenant that the engines name. Empty: none.
    tenant: &'static str,
    /// What each call reports at its start, for its first feature.
    usage: Option<Usage>,
}

/// The errors of failed checkouts, each with its time in ms on the engines' clock. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CheckoutErrorLog(Arc<Mutex<Vec<(u64, CheckoutError)>>>);

/// How long engines waited for the checkouts that they were granted. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CheckoutWaits(Arc<Mutex<Vec<Duration>>>);

/// How an engine makes its calls.
#[derive(Clone, Copy, Debug)]
pub struct CallPattern {
    /// The features and units that each call checks out.
    pub features: &'static [(&'static str, u64)],
    /// How many calls each engine runs at the same time.
    pub concurrent_calls: usize,
    /// The minimum and maximum duration of a call.
    pub duration_range_ms: (u64, u64),
    /// How long a checkout waits for units that are in use.
    pub wait_ms: u64,
}

/// Which denied callers try again after [`RETRY_PAUSE`]. The others give up, and their line stays
/// idle for as long as the call would have lasted. So they arrive at the same rate during a fault,
/// and each counts once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Redialing {
    EveryCaller,
    /// The first callers of all lines arrive together.
    FirstCaller,
    Never,
}

/// The pause between a failed checkout and the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl EngineGroup {
    #[must_use]
    pub fn new() -> Self {
        let stop = watch::Sender::new(false);
        Self {
            use_log: Arc::default(),
            sites: Arc::default(),
            errors: CheckoutErrorLog::default(),
            waits: CheckoutWaits::default(),
            stop,
            tasks: JoinSet::new(),
            verifies_vendor: false,
            tenant: "",
            usage: None,
        }
    }

    /// A group whose engines have the vendor's key, and so use only certified clusters.
    #[must_use]
    pub fn verifying_vendor() -> Self {
        Self { verifies_vendor: true, ..Self::new() }
    }

    /// A group whose engines name this tenant in their checkouts.
    #[must_use]
    pub fn for_tenant(tenant: &'static str) -> Self {
        Self::new().with_tenant(tenant)
    }

    /// Makes the engines name this tenant in their checkouts.
    #[must_use]
    pub fn with_tenant(self, tenant: &'static str) -> Self {
        Self { tenant, ..self }
    }

    /// Makes each call report one recognition.
    #[must_use]
    pub fn with_usage(self) -> Self {
        Self { usage: Some(Usage { recognitions: 1, ..Usage::default() }), ..self }
    }

    /// An empty group that shares this group's use log, errors and waits. It is for engines that
    /// replace those of this group.
    #[must_use]
    pub fn successor_group(&self) -> Self {
        Self {
            use_log: Arc::clone(&self.use_log),
            sites: Arc::clone(&self.sites),
            errors: self.errors.clone(),
            waits: self.waits.clone(),
            verifies_vendor: self.verifies_vendor,
            tenant: self.tenant,
            usage: self.usage,
            ..Self::new()
        }
    }

    #[must_use]
    pub fn use_log(&self) -> &Arc<UseLog> {
        &self.use_log
    }

    #[must_use]
    pub fn errors(&self) -> &CheckoutErrorLog {
        &self.errors
    }

    #[must_use]
    pub fn waits(&self) -> &CheckoutWaits {
        &self.waits
    }

    /// The numbers that the engines of a site have in the use log.
    pub(crate) fn engines_at(&self, site: &str) -> BTreeSet<usize> {
        let sites = self.sites.lock().unwrap_or_else(PoisonError::into_inner);
        (0..sites.len()).filter(|engine| sites[*engine] == site).collect()
    }

    /// A client whose calls are recorded, for calls that a test makes itself.
    ///
    /// # Panics
    /// If the configuration is wrong.
    #[must_use]
    pub fn client(&self, config: &ClientConfig) -> Client {
        let mut sites = self.sites.lock().unwrap_or_else(PoisonError::into_inner);
        let observer = self.use_log.observer(sites.len());
        sites.push(config.site.clone());
        drop(sites);
        if self.verifies_vendor {
            let keys = vendor_keys();
            return Client::connect_trusting_with(
                config,
                keys,
                None,
                Clock::Steady,
                Some(observer),
            )
            .expect("a valid configuration with TLS");
        }
        Client::connect_with(config, Clock::Steady, Some(observer)).expect("a valid configuration")
    }

    /// Adds engines, each with a connection of its own.
    pub fn add(&mut self, engines: usize, config: &ClientConfig, pattern: CallPattern) {
        for _ in 0..engines {
            self.add_engine(config, pattern, Redialing::EveryCaller);
        }
    }

    /// Adds one engine whose denied callers give up.
    pub fn add_without_redialing(&mut self, config: &ClientConfig, pattern: CallPattern) {
        self.add_engine(config, pattern, Redialing::Never);
    }

    pub(crate) fn add_engine(
        &mut self,
        config: &ClientConfig,
        pattern: CallPattern,
        redialing: Redialing,
    ) {
        let client = self.client(config);
        for _ in 0..pattern.concurrent_calls {
            let seed = u64::try_from(self.tasks.len()).expect("few tasks");
            let call_loop = CallLoop {
                tenant: self.tenant,
                usage: self.usage,
                redialing,
                pattern,
                rng: SeededRng::new(seed),
                use_log: Arc::clone(&self.use_log),
                errors: self.errors.clone(),
                waits: self.waits.clone(),
            };
            self.tasks.spawn(call_loop.run(client.clone(), self.stop.subscribe()));
        }
    }

    /// Ends every call now, and waits until all engines have stopped.
    ///
    /// # Panics
    /// If an engine panicked.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        while let Some(result) = self.tasks.join_next().await {
            result.expect("an engine does not panic");
        }
    }
}

impl Default for EngineGroup {
    fn default() -> Self {
        Self::new()
    }
}

impl CheckoutErrorLog {
    /// Only the denials by nodes, without other errors.
    #[must_use]
    pub fn denials(&self) -> Vec<Denial> {
        let as_denial = |(_, error): (u64, CheckoutError)| match error {
            CheckoutError::Denied(denial) => Some(denial),
            CheckoutError::Unavailable { .. }
            | CheckoutError::Overloaded { .. }
            | CheckoutError::Stopped => None,
        };
        self.all().into_iter().filter_map(as_denial).collect()
    }

    /// All errors, each with the engine's time.
    #[must_use]
    pub fn all(&self) -> Vec<(u64, CheckoutError)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Writes the errors from `from_ms` on to a file, each with the time since then.
    ///
    /// # Panics
    /// If the file can't be written.
    pub fn write(&self, path: &Path, from_ms: u64) {
        let mut text = String::new();
        for (at_ms, error) in self.all() {
            if let Some(since_ms) = at_ms.checked_sub(from_ms) {
                text += &format!("{since_ms:>6} ms  {error}\n");
            }
        }
        std::fs::write(path, text).expect("a file in a temporary directory");
    }

    fn add(&self, error: CheckoutError) {
        let now = Clock::Steady.now();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((now, error));
    }
}

impl CheckoutWaits {
    /// The waits since the last call of this function, the shortest first.
    #[must_use]
    pub fn take_sorted(&self) -> Vec<Duration> {
        let mut waits = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        waits.sort_unstable();
        waits
    }

    fn add(&self, wait: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(wait);
    }
}

/// One task of an engine. It makes one call after another.
struct CallLoop {
    tenant: &'static str,
    usage: Option<Usage>,
    redialing: Redialing,
    pattern: CallPattern,
    rng: SeededRng,
    use_log: Arc<UseLog>,
    errors: CheckoutErrorLog,
    waits: CheckoutWaits,
}

impl CallLoop {
    async fn run(mut self, client: Client, mut stop: watch::Receiver<bool>) {
        let mut has_had_a_call = false;
        while !*stop.borrow() {
            let options = CheckoutOptions { wait_ms: self.pattern.wait_ms, build_date: None };
            let requested_at = Instant::now();
            let requested_ms = Clock::Steady.now();
            match client.checkout_for(self.tenant, self.pattern.features, options).await {
                Ok(guard) => {
                    has_had_a_call = true;
                    if let Some(usage) = self.usage {
                        guard.usage(self.pattern.features[0].0, usage);
                    }
                    self.waits.add(requested_at.elapsed());
                    sleep_unless_stopped(self.next_call_duration(), &mut stop).await;
                    // The call is over. Dropping the guard checks its units in.
                    drop(guard);
                }
                Err(error) => {
                    self.note_refused_caller(requested_ms, &error);
                    self.errors.add(error);
                    let gives_up = match self.redialing {
                        Redialing::EveryCaller => false,
                        Redialing::FirstCaller => has_had_a_call,
                        Redialing::Never => true,
                    };
                    let pause = if gives_up { self.next_call_duration() } else { RETRY_PAUSE };
                    sleep_unless_stopped(pause, &mut stop).await;
                }
            }
        }
        client.flush().await;
    }

    fn note_refused_caller(&self, from_ms: u64, error: &CheckoutError) {
        let feature = self.pattern.features[0].0;
        let until_ms = Clock::Steady.now();
        self.use_log.add_refused_caller(FailedCall::refused(error, feature, from_ms, until_ms));
    }

    /// The duration of the next call. It is random, but the same in every run.
    fn next_call_duration(&mut self) -> Duration {
        let (min_ms, max_ms) = self.pattern.duration_range_ms;
        Duration::from_millis(min_ms + self.rng.below(max_ms - min_ms + 1))
    }
}

/// Waits for `duration`, or until the engines have to stop.
async fn sleep_unless_stopped(duration: Duration, stop: &mut watch::Receiver<bool>) {
    // The result does not matter: the caller checks `stop` itself.
    let _ = tokio::time::timeout(duration, stop.wait_for(|stopped| *stopped)).await;
}
