//! Failovers while something around all nodes is broken.

use super::{ChaosRun, RECOVERY_TIMEOUT};
use crate::surroundings::{ClusterDependencies, DependencyFault};
use crate::wait::{sleep_checkout_ttl, wait_for_running_calls};

impl ChaosRun {
    /// Measures a failover without a breakdown. All others are compared with it.
    pub(super) async fn measure_baseline(&mut self) {
        let (killed, speed) =
            ClusterDependencies::measure_baseline(&mut self.cluster, self.load.engines()).await;
        self.baseline = speed;
        self.cluster.start_node(killed);
        self.wait_for_recovery("the failover without a breakdown").await;
        self.print_progress(&format!(
            "in a failover without a breakdown, new calls waited {speed}"
        ));
        self.wait_for_name_lookups().await;
    }

    /// Nothing helps an engine that has never learned the addresses of the other nodes. All engines
    /// start at once, so a name server may drop a query, and the resolver repeats it after 5 s.
    async fn wait_for_name_lookups(&self) {
        sleep_checkout_ttl(&self.cluster.settings).await;
    }

    pub(super) async fn fail_over(&mut self, breakdown: DependencyFault) {
        let sites = breakdown.servable_sites(self.leader().await);
        let moves_engines = sites.len() < self.members.len();
        if moves_engines {
            self.replace_engines_at(&sites).await;
            wait_for_running_calls(self.load.use_log(), self.plan.engines / 2, RECOVERY_TIMEOUT)
                .await;
        }
        let surroundings = self.dependencies.as_mut().expect("a run with surroundings");
        let shown = surroundings.fail_over(&mut self.cluster, self.load.engines(), breakdown).await;
        self.print_progress(&format!("      {shown}"));
        shown.latency.assert_close_to(self.baseline);
        self.outcome.max_checkout_wait = self.outcome.max_checkout_wait.max(shown.latency.max);
        if moves_engines {
            self.replace_engines().await;
            self.wait_for_name_lookups().await;
        }
    }
}
