//! What a node observes in addition to its desk, for its reports to the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_core::desk::message::{DeskReport, RejectedEngines};
use leasehold_core::id::{SiteName, Words};
use leasehold_core::time::Moment;
use leasehold_terms::certificate::CertificateExpiry;

use crate::dependencies::Dependencies;
use crate::tls::Rejected;

/// Which engines ask this node or are rejected, and the state of its certificate and disk. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Observations {
    inner: Arc<Inner>,
    pub(crate) dependencies: Dependencies,
}

#[derive(Debug)]
struct Inner {
    /// When an engine of a site last asked this node.
    engine_sites: Mutex<BTreeMap<SiteName, Moment>>,
    /// The earliest expiry as Unix time, and the most urgent certificate.
    certificates: Mutex<(u64, Option<CertificateExpiry>)>,
    /// Addresses of this node at which it can't be reached, each in a sentence.
    wrong_addresses: Mutex<Vec<Words>>,
    disk_sync_us: Mutex<Option<u64>>,
    rejected_engines: Mutex<Vec<RejectedEngines>>,
}

impl Observations {
    /// `site` is the node's own site. It counts as seen now, because its engines need some time to
    /// find a node that has just started.
    pub(crate) fn new(site: SiteName, now: Moment) -> Self {
        let engine_sites = Mutex::new(BTreeMap::from([(site, now)]));
        let (certificates, wrong_addresses, disk_sync_us, rejected_engines) = Default::default();
        Self {
            inner: Arc::new(Inner {
                engine_sites,
                certificates,
                wrong_addresses,
                disk_sync_us,
                rejected_engines,
            }),
            dependencies: Dependencies::default(),
        }
    }

    /// Notes that an engine of `site` asks this node. An engine may name any site, so only those
    /// that `is_known` accepts are kept.
    pub(crate) fn note_engine(&self, now: Moment, site: &str, is_known: impl Fn(&str) -> bool) {
        if site.is_empty() {
            return;
        }
        if let Some(at) = self.engine_sites().get_mut(site) {
            *at = now;
            return;
        }
        if let Some(site) = site.parse().ok().filter(|_| is_known(site)) {
            self.engine_sites().insert(site, now);
        }
    }

    /// Sets when the first of the node's certificates expires, and which one is the most urgent.
    pub(crate) fn set_certificates(&self, first: (u64, Option<CertificateExpiry>)) {
        *self.inner.certificates.lock().unwrap_or_else(PoisonError::into_inner) = first;
    }

    pub(crate) fn set_wrong_addresses(&self, wrong: Vec<Words>) {
        *self.inner.wrong_addresses.lock().unwrap_or_else(PoisonError::into_inner) = wrong;
    }

    pub(crate) fn set_disk_sync(&self, usual: Option<Duration>) {
        let us = usual.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX));
        *self.inner.disk_sync_us.lock().unwrap_or_else(PoisonError::into_inner) = us;
    }

    pub(crate) fn set_rejected_engines(&self, rejected: Vec<Rejected>) {
        let rejected = rejected.into_iter().map(|Rejected { address, reason, why, times }| {
            let [address, reason, why] = [&address.to_string(), reason, &why].map(Words::of);
            RejectedEngines { address, reason, why, times }
        });
        *self.inner.rejected_engines.lock().unwrap_or_else(PoisonError::into_inner) =
            rejected.collect();
    }

    /// Adds the observations to a report of the desk.
    pub(crate) fn complete(&self, now: Moment, report: &mut DeskReport) {
        let asked = self.engine_sites();
        report.engine_sites =
            asked.iter().map(|(site, at)| (site.clone(), now.since(*at))).collect();
        (report.certificate_ends_s, report.urgent_certificate) =
            *self.inner.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        let wrong = self.inner.wrong_addresses.lock().unwrap_or_else(PoisonError::into_inner);
        report.wrong_addresses.clone_from(&wrong);
        report.disk_sync_us =
            *self.inner.disk_sync_us.lock().unwrap_or_else(PoisonError::into_inner);
        let rejected = self.inner.rejected_engines.lock().unwrap_or_else(PoisonError::into_inner);
        report.rejected_engines.clone_from(&rejected);
        report.failing_dependencies = self.dependencies.report();
    }

    fn engine_sites(&self) -> MutexGuard<'_, BTreeMap<SiteName, Moment>> {
        self.inner.engine_sites.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_says_how_long_ago_engines_of_each_known_site_asked() {
        let observations = Observations::new("east".parse().unwrap(), Moment(1_000));
        for (at, site) in [(2_000, "west"), (3_000, "nowhere"), (4_000, ""), (5_000, "west")] {
            observations.note_engine(Moment(at), site, |site| site == "west");
        }
        let mut report = DeskReport::default();
        observations.complete(Moment(6_000), &mut report);
        let asked: Vec<(&str, u64)> =
            report.engine_sites.iter().map(|(site, ms)| (site.as_str(), *ms)).collect();
        assert_eq!(asked, [("east", 5_000), ("west", 1_000)]);
    }
}
