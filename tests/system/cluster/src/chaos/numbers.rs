//! Has the [checker of history](crate::history_check) check the numbers that operators see of a chaos run.

use super::ChaosRun;
use super::backup::entitled_units;

impl ChaosRun {
    /// Lets the engines continue through a calm minute, and checks the whole run.
    pub(super) async fn check_history(&mut self) {
        let mut features = entitled_units(self.plan.has_backup_set);
        // The run probes nodes with this feature, and no engine notes those checkouts.
        features.retain(|(feature, _)| *feature != "cpa");
        self.history_check.note_units_in_force(&features, 0..u64::MAX);
        self.print_progress("the checker of history waits for a calm minute");
        self.history_check.wait_for_calm_minute().await;
        let via = self.pick_member();
        let verdict = self.history_check.check(&mut self.cluster, via).await;
        self.print_progress(&verdict.to_string());
        verdict.assert_no_objection();
        self.outcome.verdicts.push(verdict);
    }
}
