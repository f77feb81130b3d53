//! Has the [witness](crate::witness) judge the numbers that operators see of a chaos run.

use super::ChaosRun;
use super::backup::entitled_units;

impl ChaosRun {
    /// Lets the engines continue through a calm minute, and judges the whole run.
    pub(super) async fn judge_numbers(&mut self) {
        let mut features = entitled_units(self.plan.has_backup_set);
        // The run probes nodes with this feature, and no engine notes those checkouts.
        features.retain(|(feature, _)| *feature != "cpa");
        self.witness.note_units_in_force(&features, 0..u64::MAX);
        self.print_progress("the witness waits for a calm minute");
        self.witness.wait_for_calm_minute().await;
        let via = self.pick_member();
        let verdict = self.witness.judge(&mut self.cluster, via).await;
        self.print_progress(&verdict.to_string());
        verdict.assert_no_objection();
        self.outcome.verdicts.push(verdict);
    }
}
