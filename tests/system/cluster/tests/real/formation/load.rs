//! Engines at every node of a [`Deployment`], which record whether they keep their licenses.

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, EngineGroup, assert_no_loss_or_over_issue, sleep_checkout_ttl,
    wait_for_running_calls, wait_for_started_calls,
};

use super::fixture::{Deployment, ENTITLED, MACHINES, TIMEOUT, settings};

/// Calls that run during the whole test.
pub(super) const LONG_CALLS: CallPattern = CallPattern {
    features: &[(ENTITLED.0, 1)],
    concurrent_calls: 3,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 1_000,
};
/// Calls that begin and end all the time.
pub(super) const SHORT_CALLS: CallPattern =
    CallPattern { concurrent_calls: 1, duration_range_ms: (300, 1_000), ..LONG_CALLS };
const ALL_LONG_CALLS: usize = MACHINES.len() * LONG_CALLS.concurrent_calls;

/// Issues a certificate for engines, and starts long and short calls at each node.
pub(super) async fn start_calls(deployment: &Deployment) -> EngineGroup {
    let issue = "certs issue engine=engine --authority secrets/authority.secret --out engine";
    deployment.run(issue).await.assert_exit(0, "engine as engine");
    start_calls_with_own_certificate(deployment).await
}

/// Like [`start_calls`], with the certificate that is in `engine/` already.
pub(super) async fn start_calls_with_own_certificate(deployment: &Deployment) -> EngineGroup {
    let mut engines = EngineGroup::new();
    for machine in MACHINES {
        engines.add(1, &deployment.engine_config(machine), LONG_CALLS);
    }
    wait_for_running_calls(engines.use_log(), ALL_LONG_CALLS, TIMEOUT).await;
    for machine in MACHINES {
        engines.add(1, &deployment.engine_config(machine), SHORT_CALLS);
    }
    engines
}

/// Waits until every call has been renewed or has lapsed, and checks that none has lapsed, that new
/// calls still begin, and that no unit was granted twice.
pub(super) async fn finish_calls(mut engines: EngineGroup) {
    let use_log = engines.use_log().clone();
    let started_before = use_log.calls_started();
    sleep_checkout_ttl(&settings()).await;
    wait_for_started_calls(&use_log, started_before, TIMEOUT).await;
    let running = use_log.calls_running(Clock::Steady.now());
    engines.stop().await;
    assert_no_loss_or_over_issue(&use_log, &[ENTITLED]);
    assert!(running >= ALL_LONG_CALLS, "only {running} calls ran at the end");
}
