//! Mutation testing for the members simulator: bugs that can be injected into a run (a *history*).
//! The simulator's checks must catch each of them within a limited number of seeds. The simulator's
//! disks, nodes and engines fake the bugs, so the product has no switches for them.

use std::ops::Range;
use std::str::FromStr;

use crate::cuts::CutBug;
use crate::disks::DiskBug;
use crate::formation::FormationBug;
use crate::history::run;
use crate::recovery::RecoveryBug;

/// A bug to inject. A history has at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// Disks acknowledge writes before they are synced.
    AcknowledgesBeforeSync,
    /// A node has lost its disk, and the leader has refused its request to join. Still, its new
    /// directory says that it is a member, so the others take it for the old node.
    RefusedJoinVotes,
    /// A node that is joining a cluster bootstraps another one with the same id.
    InitAfterJoin,
    /// The leader admits a node without calling back at its address.
    CallbackSkipped,
    /// A node starts with an old copy of its directory, and votes.
    OldDirectoryVotes,
    /// A second process runs on a copy of a node's directory, and votes, too.
    DuplicateProcessVotes,
    /// A member that is told to join does nothing, because it believes that it has joined already.
    MemberSkipsJoin,
    /// A node accepts a vote of any term.
    MaxTermAccepted,
    /// Two processes with one node id each believe that the other has ended, and end its lease.
    DuplicateProcessesFight,
    /// A node grants units at once after an old copy of its directory was restored.
    RestoredGrantsAtOnce,
    /// Engines use their units for a while after their checkouts have ended.
    EnginesOverstay,
    /// A member announces a format level that its version does not support, so the cluster raises
    /// its level too far.
    OldBuildAnnouncesNewLevel,
    /// A bug that only a history with a recovery shows.
    Recovery(RecoveryBug),
    /// A bug that only the history of a cluster that forms itself shows.
    Formation(FormationBug),
    /// A bug that only a history with bad disks shows.
    Disk(DiskBug),
    /// A bug that only a history with a cut line shows.
    Cut(CutBug),
}

/// The simulator catches every bug within this many seeds.
pub const MAX_SEARCHED_SEEDS: u64 = 500;

impl InjectedBug {
    /// Each bug with its name on the command line, and a seed that catches it, so that the tests
    /// need not search for one.
    pub const ALL: [(&'static str, InjectedBug, u64); 36] = [
        ("acknowledges-before-sync", Self::AcknowledgesBeforeSync, 0),
        ("refused-join-votes", Self::RefusedJoinVotes, 176),
        ("init-after-join", Self::InitAfterJoin, 0),
        ("callback-skipped", Self::CallbackSkipped, 2),
        ("old-directory-votes", Self::OldDirectoryVotes, 276),
        ("duplicate-process-votes", Self::DuplicateProcessVotes, 4),
        ("member-skips-join", Self::MemberSkipsJoin, 1),
        ("max-term-accepted", Self::MaxTermAccepted, 8),
        ("duplicate-processes-fight", Self::DuplicateProcessesFight, 5),
        ("restored-grants-at-once", Self::RestoredGrantsAtOnce, 1),
        ("engines-overstay", Self::EnginesOverstay, 0),
        ("old-build-announces-new-level", Self::OldBuildAnnouncesNewLevel, 7),
        ("recover-keeps-generation", Self::Recovery(RecoveryBug::KeepsGeneration), 0),
        ("answers-before-raft-stops", Self::Recovery(RecoveryBug::AnswersBeforeRaftStops), 0),
        ("orders-logs-by-term", Self::Recovery(RecoveryBug::OrdersLogsByTerm), 0),
        ("drops-uncommitted", Self::Recovery(RecoveryBug::DropsUncommitted), 0),
        ("forgets-vote", Self::Recovery(RecoveryBug::ForgetsVote), 0),
        ("takeover-below-half", Self::Recovery(RecoveryBug::TakeoverBelowHalf), 0),
        ("takeover-ignores-joint", Self::Recovery(RecoveryBug::TakeoverIgnoresJoint), 0),
        ("takeover-ignores-autonomy", Self::Recovery(RecoveryBug::TakeoverIgnoresAutonomy), 0),
        ("retires-keys-early", Self::Recovery(RecoveryBug::RetiresKeysEarly), 0),
        ("opens-while-closed", Self::Recovery(RecoveryBug::OpensWhileClosed), 0),
        ("waits-by-old-timings", Self::Recovery(RecoveryBug::WaitsByOldTimings), 0),
        ("numbers-not-raised", Self::Recovery(RecoveryBug::NumbersNotRaised), 0),
        ("rebuild-keeps-series", Self::Recovery(RecoveryBug::RebuildKeepsSeries), 0),
        ("recover-asks-only-survivors", Self::Recovery(RecoveryBug::AsksOnlySurvivors), 3),
        ("restore-asks-no-node", Self::Recovery(RecoveryBug::RestoreAsksNoNode), 1),
        ("majority-founds", Self::Formation(FormationBug::MajorityFounds), 0),
        ("silence-removes", Self::Formation(FormationBug::SilenceRemoves), 0),
        (
            "replacement-says-powered-off",
            Self::Formation(FormationBug::ReplacementSaysPoweredOff),
            1,
        ),
        ("failed-leader-keeps-sending", Self::Disk(DiskBug::FailedLeaderKeepsSending), 0),
        ("votes-time-out-early", Self::Disk(DiskBug::VotesTimeOutEarly), 1),
        ("heartbeats-time-out-early", Self::Disk(DiskBug::HeartbeatsTimeOutEarly), 2),
        ("leader-ignores-reach", Self::Cut(CutBug::LeaderIgnoresReach), 1),
        ("step-down-ignores-reach", Self::Cut(CutBug::StepDownIgnoresReach), 0),
        ("no-relay", Self::Cut(CutBug::NoRelay), 0),
    ];

    /// The first of `seeds` that shows the bug, and the invariant that it violates.
    #[must_use]
    pub fn first_failing_seed(self, mut seeds: Range<u64>) -> Option<(u64, anyhow::Error)> {
        seeds.find_map(|seed| Some((seed, run(seed, Some(self), false).err()?)))
    }
}

impl FromStr for InjectedBug {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Self> {
        let entry = Self::ALL.iter().find(|(bug_name, ..)| *bug_name == name);
        entry.map(|(_, bug, _)| *bug).ok_or_else(|| {
            let names = Self::ALL.map(|(bug_name, ..)| bug_name).join(", ");
            anyhow::anyhow!("no bug is called `{name}`: expected one of {names}")
        })
    }
}
