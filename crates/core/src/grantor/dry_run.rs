//! What a checkout would be told at this moment, without making one.

use crate::entitlement::Date;
use crate::grantor::Grantor;
use crate::grantor::lease::granting_right::GrantingRight;
use crate::grantor::message::{Denial, DenialKind, FeatureUnits};
pub use crate::grantor::units::pool_directory::SetUnavailableReason;
use crate::id::{PoolId, SetName};
use crate::time::Now;

/// What a grantor would tell an engine that asks for a feature now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DryRun {
    pub answer: DryRunVerdict,
    /// The license sets with the feature that this site may use, now or at other times. The
    /// preferred one comes first.
    pub sets: Vec<SetDryRun>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DryRunVerdict {
    /// The grantor has free units.
    Granted,
    Denied(Denial),
    /// The grantor would ask the leader for units of other nodes.
    DependsOnOtherNodes,
}

/// What a license set has for engines of this site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetDryRun {
    pub set: SetName,
    pub pool: PoolId,
    /// Free units at this grantor that it may grant.
    pub free: u64,
    /// Why the set does not serve the engine. `None`: it does.
    pub obstacle: Option<SetUnavailableReason>,
}

impl Grantor {
    /// What an engine would be told that asks for these units now. Nothing is granted, counted or
    /// put into the queue.
    pub fn dry_run(&mut self, now: Now, wanted: &FeatureUnits, build: Option<Date>) -> DryRun {
        let right = self.granting_right(now);
        let lines = std::slice::from_ref(wanted);
        let denial = self.immediate_denial(now, right, lines, build);
        let sets: Vec<SetDryRun> = self
            .catalog
            .directory
            .sets_of(&wanted.feature, build)
            .map(|(set, pool, obstacle)| {
                let free = if obstacle.is_none() { self.grantable_in_pools(&[pool]) } else { 0 };
                SetDryRun { set: set.clone(), pool, free, obstacle }
            })
            .collect();
        let free: u64 = sets.iter().map(|set| set.free).sum();
        let answer = match denial {
            Some(denial) => DryRunVerdict::Denied(denial),
            None if free >= wanted.units => DryRunVerdict::Granted,
            None if right == GrantingRight::Leased => DryRunVerdict::DependsOnOtherNodes,
            None => DryRunVerdict::Denied(DenialKind::CutOff.into()),
        };
        DryRun { answer, sets }
    }
}
