//! The load of the demo and of all tests on real processes: engines whose phone lines make calls
//! through the SDK, until they are stopped.
//!
//! ```text
//!  EngineGroup ──▶ Client ──▶ Line ──▶ Call …      the SDK writes each use to the UseLog,
//!                 (an engine)                      and the lines write each outcome to CallCounts
//! ```

mod counts;
mod line;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_client::{
    CheckoutError, Client, ClientConfig, ConnectError, Denial, Observer, VendorKeys,
};
use leasehold_clock::Clock;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::rng::SeededRng;
use crate::use_log::UseLog;

pub use counts::{CallCounts, GrantedCheckout};
use line::Caller;
pub use line::{Call, CallPattern, Line, RedialPolicy};

/// A group of engines, with the record of their calls. Times are on [`Clock::Steady`].
#[derive(Debug, Default)]
pub struct EngineGroup {
    settings: GroupSettings,
    record: Arc<Record>,
    stop: watch::Sender<bool>,
    lines: JoinSet<()>,
}

#[derive(Clone, Debug, Default)]
struct GroupSettings {
    vendor_keys: Option<VendorKeys>,
    tenant: &'static str,
    reports_usage: bool,
    keeps_only_counts: bool,
    seed: u64,
}

#[derive(Debug, Default)]
struct Record {
    use_log: Arc<UseLog>,
    /// The site of each engine, by its number in the use log.
    sites: Mutex<Vec<String>>,
    counts: Mutex<CallCounts>,
}

impl EngineGroup {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A group whose engines have the vendor's keys, and so use only certified clusters.
    #[must_use]
    pub fn trusting(vendor_keys: VendorKeys) -> Self {
        let settings = GroupSettings { vendor_keys: Some(vendor_keys), ..GroupSettings::default() };
        Self { settings, ..Self::default() }
    }

    /// A group whose engines name this tenant in their checkouts.
    #[must_use]
    pub fn for_tenant(tenant: &'static str) -> Self {
        Self::new().with_tenant(tenant)
    }

    #[must_use]
    pub fn with_tenant(mut self, tenant: &'static str) -> Self {
        self.settings.tenant = tenant;
        self
    }

    /// Makes each call report one recognition at its start, for its first feature.
    #[must_use]
    pub fn with_usage(mut self) -> Self {
        self.settings.reports_usage = true;
        self
    }

    /// Without this, the calls are the same in every run.
    #[must_use]
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.settings.seed = seed;
        self
    }

    /// For engines that may run for days: nothing is recorded of single calls.
    #[must_use]
    pub fn keeping_only_counts(mut self) -> Self {
        self.settings.keeps_only_counts = true;
        self
    }

    /// An empty group that shares this one's record, for engines that replace these.
    #[must_use]
    pub fn successor_group(&self) -> Self {
        Self { settings: self.settings.clone(), record: Arc::clone(&self.record), ..Self::new() }
    }

    #[must_use]
    pub fn use_log(&self) -> &Arc<UseLog> {
        &self.record.use_log
    }

    #[must_use]
    pub fn counts(&self) -> CallCounts {
        lock(&self.record.counts).clone()
    }

    /// The error of each failed checkout, with its time.
    #[must_use]
    pub fn errors(&self) -> Vec<(u64, CheckoutError)> {
        lock(&self.record.counts).errors.clone()
    }

    /// Only the denials by nodes, without other errors.
    #[must_use]
    pub fn denials(&self) -> Vec<Denial> {
        let denials = self.errors().into_iter().filter_map(|(_, error)| {
            if let CheckoutError::Denied(denial) = error { Some(denial) } else { None }
        });
        denials.collect()
    }

    /// A line for each error from `from_ms` on, with the time since then.
    #[must_use]
    pub fn errors_since(&self, from_ms: u64) -> String {
        let lines = self.errors().into_iter().filter_map(|(at_ms, error)| {
            Some(format!("{:>6} ms  {error}\n", at_ms.checked_sub(from_ms)?))
        });
        lines.collect()
    }

    /// How long callers have waited for their grants since the last call of this, the shortest first.
    #[must_use]
    pub fn take_waits(&self) -> Vec<Duration> {
        let granted = std::mem::take(&mut lock(&self.record.counts).granted);
        let mut waits = Vec::from_iter(granted.iter().map(|checkout| checkout.took));
        waits.sort_unstable();
        waits
    }

    /// The numbers that the engines of a site have in the use log.
    #[must_use]
    pub fn engines_at(&self, site: &str) -> BTreeSet<usize> {
        let sites = lock(&self.record.sites);
        (0..sites.len()).filter(|engine| sites[*engine] == site).collect()
    }

    /// An engine without lines, whose uses are recorded.
    ///
    /// # Errors
    /// If the SDK rejects the configuration.
    pub fn connect(&self, config: &ClientConfig) -> Result<Client, ConnectError> {
        let mut sites = lock(&self.record.sites);
        let observer: Arc<dyn Observer> = self.record.use_log.observer(sites.len());
        let observer = (!self.settings.keeps_only_counts).then_some(observer);
        sites.push(config.site.clone());
        match self.settings.vendor_keys.clone() {
            Some(keys) => {
                Client::connect_trusting_with(config, keys, None, Clock::Steady, observer)
            }
            None => Ok(Client::connect_with(config, Clock::Steady, observer)?),
        }
    }

    /// # Panics
    /// If [`Self::connect`] fails.
    #[must_use]
    pub fn client(&self, config: &ClientConfig) -> Client {
        self.connect(config).expect("a valid configuration")
    }

    /// Adds an engine with a connection of its own. Its lines begin at once.
    ///
    /// # Errors
    /// If the SDK rejects the configuration.
    pub fn add_lines(
        &mut self,
        config: &ClientConfig,
        lines: impl IntoIterator<Item = Line>,
    ) -> Result<(), ConnectError> {
        let caller = Arc::new(Caller {
            client: self.connect(config)?,
            site: config.site.clone(),
            settings: self.settings.clone(),
            record: Arc::clone(&self.record),
            stop: self.stop.subscribe(),
        });
        for line in lines {
            let rng = SeededRng::new(self.settings.seed.wrapping_add(self.lines.len() as u64));
            self.lines.spawn(line.run(Arc::clone(&caller), rng));
        }
        Ok(())
    }

    /// Adds engines whose denied callers try again.
    pub fn add(&mut self, engines: usize, config: &ClientConfig, pattern: CallPattern) {
        for _ in 0..engines {
            self.add_engine(config, pattern, RedialPolicy::EveryCaller);
        }
    }

    /// # Panics
    /// If the SDK rejects the configuration.
    pub fn add_engine(
        &mut self,
        config: &ClientConfig,
        calls: CallPattern,
        redialing: RedialPolicy,
    ) {
        let lines = (0..calls.concurrent_calls).map(|_| calls.line(redialing));
        self.add_lines(config, lines).expect("a valid configuration");
    }

    /// Ends every call now. No new one begins.
    pub fn hang_up(&self) {
        self.stop.send_replace(true);
    }

    /// Hangs up, and waits until each check-in is done or given up.
    ///
    /// # Panics
    /// If a line panicked.
    pub async fn stop(&mut self) {
        self.hang_up();
        std::mem::take(&mut self.lines).join_all().await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
