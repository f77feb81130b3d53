//! Engines that keep their own record of what their callers got.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use leasehold_cluster_tests::{Cluster, EngineGroup, RedialPolicy, wait_for_started_calls};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_local_cluster::engines::{Call, Line};
use leasehold_transport::{Identity, Role};

use super::{FEATURE, TIMEOUT};
use crate::prometheus::NODES;

pub(super) const YEAR: Duration = Duration::from_hours(365 * 24);
const ENGINES: usize = 3;

/// Each engine gets a call of 5 s each second.
pub(super) struct Fleet {
    pub(super) engines: EngineGroup,
    units_per_call: Arc<AtomicU64>,
}

impl Fleet {
    pub(super) async fn start(cluster: &mut Cluster, tenant: &'static str) -> Self {
        let mut fleet =
            Self { engines: EngineGroup::for_tenant(tenant), units_per_call: Arc::new(1.into()) };
        for _ in 0..ENGINES {
            let units = Arc::clone(&fleet.units_per_call);
            let line = Line {
                first_caller_after: Duration::ZERO,
                redialing: RedialPolicy::Never,
                next_call: Box::new(move |_| Call {
                    features: vec![(FEATURE, units.load(Ordering::Relaxed))],
                    duration: Duration::from_secs(5),
                    wait_ms: 0,
                    next_caller_after: Some(Duration::from_secs(1)),
                }),
            };
            fleet.engines.add_lines(&cluster.engine_config(&NODES, ""), [line]).unwrap();
        }
        fleet.wait_until_served(2).await;
        fleet
    }

    pub(super) fn set_units_per_call(&self, units: u64) {
        self.units_per_call.store(units, Ordering::Relaxed);
    }

    pub(super) fn denied(&self) -> u64 {
        self.engines.counts().all_denied()
    }

    pub(super) fn first_denied_ms(&self) -> Option<u64> {
        Some(self.engines.use_log().refused_callers().first()?.from_ms)
    }

    pub(super) async fn wait_until_served(&self, more: u64) {
        let use_log = self.engines.use_log();
        wait_for_started_calls(
            use_log,
            use_log.calls_started() + usize::try_from(more).unwrap() - 1,
            TIMEOUT,
        )
        .await;
    }
}

pub(super) fn issue_certificate(cluster: &Cluster, name: &str, time_left: Duration) {
    let [ca, key] = ["certs/ca.pem", "certs/ca-key.pem"]
        .map(|file| std::fs::read_to_string(cluster.path(file)).unwrap());
    let until = SystemTime::now() + time_left;
    let subject = CertificateSubject {
        identity: Identity::new(Role::Engine, name),
        hosts: Vec::new(),
        validity: ValidityPeriod { from: until - YEAR, until },
    };
    let issued = CertificateAuthority::from_pem(ca, &key).unwrap().issue(&subject).unwrap();
    [".pem", "-key.pem"]
        .map(|ending| std::fs::remove_file(cluster.path(&format!("certs/{name}{ending}"))))
        .into_iter()
        .for_each(Result::unwrap);
    issued.write(&cluster.path("certs"), name).unwrap();
}
