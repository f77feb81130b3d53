//! Failovers while something around all nodes is broken.

use super::{Chaos, RECOVERY};
use crate::surroundings::{Breakdown, Surroundings};
use crate::wait::until_running;

impl Chaos {
    /// Measures a failover without a breakdown. All others are compared with it.
    pub(super) async fn measure_control(&mut self) {
        let (killed, speed) = Surroundings::control(&mut self.cluster, self.load.engines()).await;
        self.control = speed;
        self.cluster.start_node(killed);
        self.recover("the failover without a breakdown").await;
        self.say(&format!("in a failover without a breakdown, new calls waited {speed}"));
    }

    pub(super) async fn fail_over(&mut self, breakdown: Breakdown) {
        let sites = breakdown.sites_of_engines(self.leader().await);
        let moves_engines = sites.len() < self.members.len();
        if moves_engines {
            self.renew_load_at(&sites).await;
            until_running(self.load.record(), self.plan.engines / 2, RECOVERY).await;
        }
        let surroundings = self.surroundings.as_mut().expect("a run with surroundings");
        let shown = surroundings.fail_over(&mut self.cluster, self.load.engines(), breakdown).await;
        self.say(&format!("      {shown}"));
        shown.speed.assert_like(self.control);
        self.outcome.longest_wait = self.outcome.longest_wait.max(shown.speed.longest);
        if moves_engines {
            self.renew_load().await;
        }
    }
}
