//! The dependency faults of a chaos run: the leader is killed while something that all nodes use,
//! such as DNS or syslog, is broken.
//!
//! [`ClusterDependencies::fail_over`] runs the scenario. This file compares the checkout latency
//! that it measures with a baseline: a failover while nothing else is broken.

use super::{ChaosRun, RECOVERY_TIMEOUT};
use crate::surroundings::{ClusterDependencies, DependencyFault};
use crate::wait::{sleep_checkout_ttl, wait_for_running_calls};

impl ChaosRun {
    /// Measures the baseline: a failover without a dependency fault.
    pub(super) async fn measure_baseline(&mut self) {
        let (killed, latency) =
            ClusterDependencies::measure_baseline(&mut self.cluster, self.load.engines()).await;
        self.baseline = latency;
        self.cluster.start_node(killed);
        self.wait_for_recovery("the failover without a breakdown").await;
        self.print_progress(&format!(
            "in a failover without a breakdown, new calls waited {latency}"
        ));
        self.wait_for_name_lookups().await;
    }

    /// Gives new engines (SDK clients) time to resolve the host names of all nodes, because an
    /// engine can't fail over to a node whose address it has never learned. All engines start at
    /// once, so a name server may drop a query, and the resolver retries only after 5 s.
    async fn wait_for_name_lookups(&self) {
        sleep_checkout_ttl(&self.cluster.settings).await;
    }

    /// Kills the leader during `fault`, and asserts that checkouts are about as fast as in the
    /// baseline.
    pub(super) async fn fail_over(&mut self, fault: DependencyFault) {
        // With some faults, the engines of the leader's site can't move to another node. Then all
        // engines run at the other sites for this failover.
        let sites = fault.servable_sites(self.leader().await);
        let must_move_engines = sites.len() < self.members.len();
        if must_move_engines {
            self.replace_engines_at(&sites).await;
            wait_for_running_calls(self.load.use_log(), self.calls_after_start(), RECOVERY_TIMEOUT)
                .await;
        }
        let dependencies = self.dependencies.as_mut().expect("a run with surroundings");
        let measurement =
            dependencies.fail_over(&mut self.cluster, self.load.engines(), fault).await;
        self.print_progress(&format!("      {measurement}"));
        measurement.latency.assert_close_to(self.baseline);
        self.outcome.max_checkout_wait =
            self.outcome.max_checkout_wait.max(measurement.latency.max);
        if must_move_engines {
            self.replace_engines().await;
            self.wait_for_name_lookups().await;
        }
    }
}
