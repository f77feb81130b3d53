//! Failovers while something around all nodes is broken.

use super::{Chaos, RECOVERY};
use crate::surroundings::{Breakdown, Surroundings};
use crate::wait::{pass_ttl, until_running};

impl Chaos {
    /// Measures a failover without a breakdown. All others are compared with it.
    pub(super) async fn measure_control(&mut self) {
        let (killed, speed) = Surroundings::control(&mut self.cluster, self.load.engines()).await;
        self.control = speed;
        self.cluster.start_node(killed);
        self.recover("the failover without a breakdown").await;
        self.say(&format!("in a failover without a breakdown, new calls waited {speed}"));
        self.let_engines_look_up().await;
    }

    /// Nothing helps an engine that has never learned the addresses of the other nodes. All engines
    /// start at once, so a name server may drop a query, and the resolver repeats it after 5 s.
    async fn let_engines_look_up(&self) {
        pass_ttl(&self.cluster.shape).await;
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
            self.let_engines_look_up().await;
        }
    }
}
