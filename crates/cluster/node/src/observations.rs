//! Health facts that a node piggybacks on its heartbeats to the leader: which sites' engines (the
//! clients) use it, which engines it rejects, certificate expiry, unreachable addresses and disk
//! latency.
//!
//! Various parts of the node set these values. The grantor actor, which sends the heartbeats,
//! copies them into its report with [`Observations::add_to_report`]. The versions of engines
//! go to the ledger instead, through the vendor sync actor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use leasehold_ledger::id::{ShortText, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_messages::{ConnectionUse, GrantorReport, RejectedEngines, SetupReport};
use leasehold_transport::{FairSemaphore, RejectedClient};
use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::client_certificate::AccessReport;
use leasehold_types::exchange::BuildVersion;
use leasehold_types::limits::ENGINE_VERSIONS_MAX;

use crate::dependencies::Dependencies;

/// The latest value of each fact. Clones share the state.
#[derive(Clone, Debug)]
pub struct Observations {
    inner: Arc<ObservationsInner>,
    pub dependencies: Dependencies,
}

#[derive(Debug)]
struct ObservationsInner {
    /// For each site (data center), when this node last got a request from an engine there.
    engine_sites: Mutex<BTreeMap<SiteName, Moment>>,
    /// The versions that engines have given, until the ledger has them.
    engine_versions: Mutex<BTreeSet<BuildVersion>>,
    /// The earliest expiry as Unix time, and the most urgent certificate.
    certificates: Mutex<(u64, Option<CertificateExpiry>)>,
    /// One message for each advertised address at which this node can't be reached.
    wrong_addresses: Mutex<Vec<ShortText>>,
    disk_sync_us: Mutex<Option<u64>>,
    rejected_engines: Mutex<Vec<RejectedEngines>>,
    access: Mutex<AccessReport>,
    served_before_seal: OnceLock<Range<u64>>,
    engine_connections: OnceLock<FairSemaphore>,
    /// With the time of the last scrape, or of the start.
    setup: Mutex<(SetupReport, Moment)>,
}

impl Observations {
    /// `site` is the node's own site. It is recorded as if one of its engines had just sent a
    /// request. Otherwise the site would look silent until its engines find the newly started node.
    pub(crate) fn new(site: SiteName, now: Moment) -> Self {
        let engine_sites = Mutex::new(BTreeMap::from([(site, now)]));
        Self {
            inner: Arc::new(ObservationsInner {
                engine_sites,
                engine_versions: Mutex::default(),
                certificates: Mutex::default(),
                wrong_addresses: Mutex::default(),
                disk_sync_us: Mutex::default(),
                rejected_engines: Mutex::default(),
                access: Mutex::default(),
                served_before_seal: OnceLock::new(),
                engine_connections: OnceLock::new(),
                setup: Mutex::new((SetupReport::default(), now)),
            }),
            dependencies: Dependencies::default(),
        }
    }

    /// From now on, reports say how many engine connections are open, and how many more the node accepts.
    pub fn watch_engine_connections(&self, budget: FairSemaphore) {
        self.inner.engine_connections.get_or_init(|| budget);
    }

    /// Records a request from an engine at `site`. An engine may name any site, so only those that
    /// `is_known` accepts are kept and returned.
    pub(crate) fn record_engine_site(
        &self,
        now: Moment,
        site: &str,
        is_known: impl Fn(&str) -> bool,
    ) -> Option<SiteName> {
        if site.is_empty() {
            return None;
        }
        let name: SiteName = site.parse().ok()?;
        if let Some(last_seen) = self.engine_sites().get_mut(site) {
            *last_seen = now;
            return Some(name);
        }
        if !is_known(site) {
            return None;
        }
        self.engine_sites().insert(name.clone(), now);
        Some(name)
    }

    /// Records the version in an engine's request, if it has one.
    pub(crate) fn record_engine_version(&self, text: &str) {
        if text.is_empty() {
            return;
        }
        let version = BuildVersion::of_engine(text);
        let mut versions = self.engine_versions();
        if versions.len() < ENGINE_VERSIONS_MAX {
            versions.insert(version);
        }
    }

    /// Forgets the versions of engines that `is_in_ledger` accepts, and returns the others.
    pub(crate) fn engine_versions_to_propose(
        &self,
        is_in_ledger: impl Fn(BuildVersion) -> bool,
    ) -> BTreeSet<BuildVersion> {
        let mut versions = self.engine_versions();
        versions.retain(|version| !is_in_ledger(*version));
        versions.clone()
    }

    /// Sets when the first of the node's certificates expires, and which one is the most urgent.
    pub fn set_certificates(&self, expiries: (u64, Option<CertificateExpiry>)) {
        *self.inner.certificates.lock().unwrap_or_else(PoisonError::into_inner) = expiries;
    }

    pub fn set_access(&self, access: AccessReport) {
        *self.inner.access.lock().unwrap_or_else(PoisonError::into_inner) = access;
    }

    #[must_use]
    pub fn access(&self) -> AccessReport {
        self.inner.access.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_wrong_addresses(&self, wrong: Vec<ShortText>) {
        *self.inner.wrong_addresses.lock().unwrap_or_else(PoisonError::into_inner) = wrong;
    }

    /// Sets how long a sync of the node's disk typically takes.
    pub fn set_disk_sync(&self, typical: Option<Duration>) {
        let micros =
            typical.map(|duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
        *self.inner.disk_sync_us.lock().unwrap_or_else(PoisonError::into_inner) = micros;
    }

    pub fn set_rejected_engines(&self, rejected: Vec<RejectedClient>) {
        let rejected = rejected.into_iter().map(
            |RejectedClient { address, reason, description: why, count: times }| {
                let [address, reason, why] =
                    [&address.to_string(), reason, &why].map(ShortText::from_text_lossy);
                RejectedEngines { address, reason, why, times }
            },
        );
        *self.inner.rejected_engines.lock().unwrap_or_else(PoisonError::into_inner) =
            rejected.collect();
    }

    pub fn update_setup(&self, update: impl FnOnce(&mut SetupReport)) {
        update(&mut self.setup().0);
    }

    pub fn record_scrape(&self, now: Moment) {
        let (setup, scraped_at) = &mut *self.setup();
        setup.scrapes += 1;
        *scraped_at = now;
    }

    pub(crate) fn set_served_before_seal(&self, unix_ms: Range<u64>) {
        self.inner.served_before_seal.get_or_init(|| unix_ms);
    }

    pub(crate) fn served_before_seal(&self) -> Option<Range<u64>> {
        self.inner.served_before_seal.get().cloned()
    }

    /// Adds the observations to a report of the grantor.
    pub fn add_to_report(&self, now: Moment, report: &mut GrantorReport) {
        let engine_sites = self.engine_sites();
        report.engine_sites = engine_sites
            .iter()
            .map(|(site, last_seen)| (site.clone(), now.since(*last_seen)))
            .collect();
        (report.certificate_ends_s, report.urgent_certificate) =
            *self.inner.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        let wrong = self.inner.wrong_addresses.lock().unwrap_or_else(PoisonError::into_inner);
        report.wrong_addresses.clone_from(&wrong);
        report.disk_sync_us =
            *self.inner.disk_sync_us.lock().unwrap_or_else(PoisonError::into_inner);
        let rejected = self.inner.rejected_engines.lock().unwrap_or_else(PoisonError::into_inner);
        report.rejected_engines.clone_from(&rejected);
        report.connections = self.inner.engine_connections.get().map(|budget| {
            let (open, available) = budget.usage();
            ConnectionUse { open: open as u64, available: available as u64 }
        });
        *report.access = self.access();
        report.failing_dependencies = self.dependencies.report();
        let (setup, scraped_at) = self.setup().clone();
        report.setup = Some(Box::new(SetupReport { unscraped_ms: now.since(scraped_at), ..setup }));
    }

    fn setup(&self) -> MutexGuard<'_, (SetupReport, Moment)> {
        self.inner.setup.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn engine_versions(&self) -> MutexGuard<'_, BTreeSet<BuildVersion>> {
        self.inner.engine_versions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn engine_sites(&self) -> MutexGuard<'_, BTreeMap<SiteName, Moment>> {
        self.inner.engine_sites.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_versions_wait_for_the_ledger_and_have_no_free_text() {
        let observations = Observations::new("east".parse().unwrap(), Moment(0));
        observations.record_engine_version("");
        let waiting = || observations.engine_versions_to_propose(|_| false);
        assert!(waiting().is_empty());
        for text in ["acme 1.2", "1.2.3-acme", "6.1", "v7.0.0", "19.2.100.4512"] {
            observations.record_engine_version(text);
        }
        assert_eq!(
            waiting().into_iter().map(String::from).collect::<Vec<_>>(),
            ["other", "1.2.3", "6.1.0", "7.0.0", "19.2.100"]
        );
        for patch in 0..100 {
            observations.record_engine_version(&format!("1.0.{patch}"));
        }
        assert_eq!(waiting().len(), ENGINE_VERSIONS_MAX);
        observations.engine_versions_to_propose(|_| true);
        assert!(waiting().is_empty());
    }

    #[test]
    fn a_report_says_how_long_ago_engines_of_each_known_site_asked() {
        let observations = Observations::new("east".parse().unwrap(), Moment(1_000));
        for (last_seen, site) in [(2_000, "west"), (3_000, "nowhere"), (4_000, ""), (5_000, "west")]
        {
            observations.record_engine_site(Moment(last_seen), site, |site| site == "west");
        }
        let mut report = GrantorReport::default();
        observations.add_to_report(Moment(6_000), &mut report);
        let engine_sites: Vec<(&str, u64)> =
            report.engine_sites.iter().map(|(site, ms)| (site.as_str(), *ms)).collect();
        assert_eq!(engine_sites, [("east", 5_000), ("west", 1_000)]);
    }
}
