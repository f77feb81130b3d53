//! What a checkout would be told at this moment, without making one.

use crate::desk::Desk;
use crate::desk::lease::granting_right::GrantingRight;
use crate::desk::message::{Denial, FeatureUnits, Reason};
pub use crate::desk::units::directory::Obstacle;
use crate::entitlement::Date;
use crate::id::{PoolId, SetName};
use crate::time::Now;

/// What a desk would tell an engine that asks for a feature now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outlook {
    pub answer: ExpectedAnswer,
    /// The license sets with the feature that this site may use, now or at other times. The
    /// preferred one comes first.
    pub sets: Vec<SetOutlook>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedAnswer {
    /// The desk has free units.
    Granted,
    Denied(Denial),
    /// The desk would ask the leader for units of other nodes.
    DependsOnOthers,
}

/// What a license set has for engines of this site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetOutlook {
    pub set: SetName,
    pub pool: PoolId,
    /// Free units at this desk that it may grant.
    pub free: u64,
    /// Why the set does not serve the engine. `None`: it does.
    pub obstacle: Option<Obstacle>,
}

impl Desk {
    /// What an engine would be told that asks for these units now. Nothing is granted, counted or
    /// put into the queue.
    pub fn outlook(&mut self, now: Now, wanted: &FeatureUnits, build: Option<Date>) -> Outlook {
        let right = self.granting_right(now);
        let lines = std::slice::from_ref(wanted);
        let denial = self.refusal_at_once(now, right, lines, build);
        let sets: Vec<SetOutlook> = self
            .catalog
            .directory
            .sets_of(&wanted.feature, build)
            .map(|(set, pool, obstacle)| {
                let free = if obstacle.is_none() { self.free_of(&[pool]) } else { 0 };
                SetOutlook { set: set.clone(), pool, free, obstacle }
            })
            .collect();
        let free: u64 = sets.iter().map(|set| set.free).sum();
        let answer = match denial {
            Some(denial) => ExpectedAnswer::Denied(denial),
            None if free >= wanted.units => ExpectedAnswer::Granted,
            None if right == GrantingRight::Leased => ExpectedAnswer::DependsOnOthers,
            None => ExpectedAnswer::Denied(Reason::CutOff.into()),
        };
        Outlook { answer, sets }
    }
}
