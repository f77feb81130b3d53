//! Decides the next step of a recovery from what the survivors report.
//!
//! A survivor can't tell a dead quorum from one that is cut off, so the mode follows from counting
//! votes. With voters 1 to 4, every quorum has three nodes, and so includes node 1 or 2. If these
//! two survive, the newer of their logs has every commit, and nodes 3 and 4 can commit nothing
//! more: that is a takeover. If only node 1 survives, the others may still be a cluster. Only the
//! operator can rule that out, and that is a rebuild.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::RecoveryMode;
use leasehold_ledger::id::{ClusterId, NodeId};

use super::{RecoveryChoice, RecoveryId, Seal, SurvivorState};

/// What the operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryRequest {
    pub lost: BTreeSet<NodeId>,
    /// The longest lifetime that checkouts have had, for a rebuild.
    pub longest_checkout_ms: u64,
    /// Rebuild, even if the votes allow a takeover.
    pub wants_rebuild: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPlan {
    pub cluster: ClusterId,
    pub mode: RecoveryMode,
    /// The survivor with the newest log.
    pub chosen: NodeId,
    /// In a takeover, how long the lost nodes' units are unavailable. In a rebuild, all units.
    pub wait_ms: u64,
    /// The time of the last heartbeat in the newest log. A rebuild forgets what came later.
    pub state_unix_ms: i64,
    /// This is a rebuild that frees units with an unlimited autonomy. The survivors must renounce
    /// theirs, and the operator must state that no other data directory will ever run again.
    pub frees_unlimited: bool,
    /// The lost nodes that keep such units after a takeover. `wait_ms` does not apply to these units.
    pub lost_holders: BTreeSet<NodeId>,
    pub step: RecoveryStep,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    Seal {
        nodes: Vec<NodeId>,
        recovery: RecoveryId,
    },
    Resume {
        nodes: Vec<NodeId>,
        recovery: RecoveryId,
        choice: RecoveryChoice,
    },
    /// These nodes don't have the recovered ledger, or a leader, yet.
    Wait {
        nodes: Vec<NodeId>,
    },
    Done,
}

/// Why these nodes must not be recovered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe(|node| node.to_string()))]
pub enum RecoveryRefusal {
    NoSurvivors,
    Strangers { one: NodeId, other: NodeId },
    UnknownNode { node: NodeId },
    Forgotten { node: NodeId },
    NotAMember { node: NodeId, by: NodeId },
    HasLeader { node: NodeId },
    SealedForGood { sealed: NodeId, node: NodeId },
    OtherMode { mode: RecoveryMode },
    LostNodeAnswers { lost: NodeId, node: NodeId },
    SurvivorsAreQuorum,
    OthersHaveQuorum { node: NodeId },
    OthersHaveRecovered { node: NodeId },
    OtherNodeRuns { node: NodeId },
}

impl RecoveryRefusal {
    /// The refusal for an operator. `name` gives a node's name, or else its id.
    #[must_use]
    pub fn describe(&self, name: impl Fn(NodeId) -> String) -> String {
        let named = |node| format!("node {}", name(node));
        match *self {
            Self::NoSurvivors => {
                "no node is left: restore a backup with `leasehold backup restore`".to_owned()
            }
            Self::Strangers { one, other } => format!(
                "nodes {} and {} belong to different clusters, or were recovered separately: stop \
                 one of them, and name it in --lost",
                name(one),
                name(other)
            ),
            Self::UnknownNode { node } => {
                format!(
                    "node {node} is in --lost, but was never a member: see `leasehold node list`"
                )
            }
            Self::Forgotten { node } => {
                named(node)
                    + " is a member, and does not answer. If it runs, add its address to --admin. \
                   Otherwise add it to --lost"
            }
            Self::NotAMember { node, by } => format!(
                "{} is no member by the log of {}: stop it, and add it to --lost",
                named(node),
                named(by)
            ),
            Self::HasLeader { node } => {
                named(node)
                    + " is in contact with a leader, so the cluster has a quorum: remove the nodes that \
                   are lost with `leasehold node remove`"
            }
            Self::SealedForGood { sealed, node } => format!(
                "{0} is sealed, but {1} has a leader again, so no recovery is needed. A seal is never \
                 undone: run `leasehold node remove {sealed}` at {1}, and let that machine join \
                 under a new id",
                named(sealed),
                named(node)
            ),
            Self::OtherMode { mode } => format!(
                "the recovery was begun as {}, and can't be changed: give the same options",
                describe_mode(mode)
            ),
            Self::LostNodeAnswers { lost, node } => format!(
                "{} is in --lost, but answers {}: leave it out of --lost, or stop it",
                named(lost),
                named(node)
            ),
            Self::SurvivorsAreQuorum => "the survivors are a quorum, so they need no recovery: \
                 `leasehold doctor` shows why they don't reach each other"
                .to_owned(),
            Self::OthersHaveQuorum { node } => format!(
                "{0} is not lost: it runs, and has a leader. So the cluster has a quorum, and only the \
                 survivors are cut off. Repair the network, or remove them with `leasehold node remove` at {0}",
                named(node)
            ),
            Self::OthersHaveRecovered { node } => {
                named(node)
                    + " is not lost: it takes part in another recovery, and two clusters would grant the same \
                   units. Continue with that one. If both sides are sealed, first stop the nodes of one for good"
            }
            Self::OtherNodeRuns { node } => format!(
                "{0} is not lost: it answers, and a rebuild needs all other nodes to be off. Repair the \
                 network between the nodes, or stop {0} for good",
                named(node)
            ),
        }
    }
}

fn describe_mode(mode: RecoveryMode) -> String {
    match mode {
        RecoveryMode::Takeover => "a takeover".to_owned(),
        RecoveryMode::Rebuild { longest_checkout_ms } => {
            format!("a rebuild with `--longest-checkout {longest_checkout_ms}ms`")
        }
    }
}

type Survivors = BTreeMap<NodeId, SurvivorState>;

/// The mode of the recovery, and its next step. `others` are the nodes that answer the operator at
/// the addresses of lost ones.
///
/// # Errors
/// The recovery is not needed, or not safe.
pub fn plan(
    request: &RecoveryRequest,
    survivors: &Survivors,
    others: &BTreeMap<NodeId, SurvivorState>,
) -> Result<RecoveryPlan, RecoveryRefusal> {
    let newest = survivors.iter().max_by_key(|(node, state)| (state.last_entry, Reverse(**node)));
    let (&chosen, newest) = newest.ok_or(RecoveryRefusal::NoSurvivors)?;
    if let Some((other, _)) = survivors.iter().find(|(_, state)| state.cluster != newest.cluster) {
        return Err(RecoveryRefusal::Strangers { one: chosen, other: *other });
    }
    let begun = begun_recovery(request, survivors);
    let leads_again = |state: &SurvivorState| {
        let seal = begun.and_then(|recovery| state.seal_of(recovery));
        state.has_leader && seal.is_some_and(|seal| seal.is_finished(state.last_entry))
    };
    match check_members(request, survivors, chosen) {
        // Nodes with a list of members join as soon as the recovered cluster has a leader.
        Err(RecoveryRefusal::Forgotten { .. }) if survivors.values().any(leads_again) => {}
        checked => checked?,
    }
    let seals = survivors.values().filter_map(|state| state.seal_of(begun?));
    let recorded_choice = seals.clone().find_map(|seal| seal.choice.clone());
    let choice = match recorded_choice {
        Some(choice) => {
            let is_as_requested = match choice.mode {
                RecoveryMode::Takeover => !request.wants_rebuild,
                RecoveryMode::Rebuild { longest_checkout_ms } => {
                    longest_checkout_ms == request.longest_checkout_ms
                }
            };
            if !is_as_requested {
                return Err(RecoveryRefusal::OtherMode { mode: choice.mode });
            }
            choice
        }
        None => {
            let choice = RecoveryChoice {
                chosen,
                term: survivors.values().map(|state| state.term).max().unwrap_or(0) + 1,
                mode: choose_mode(request, survivors, newest, begun),
                closed_leases: seals.filter_map(|seal| seal.closed_lease.clone()).collect(),
            };
            check_quorum_is_lost(survivors, newest, begun, choice.mode)?;
            check_others(others, newest, choice.mode)?;
            choice
        }
    };
    let is_takeover = choice.mode == RecoveryMode::Takeover;
    Ok(RecoveryPlan {
        cluster: newest.cluster,
        mode: choice.mode,
        chosen: choice.chosen,
        wait_ms: match choice.mode {
            RecoveryMode::Takeover => newest.takeover_wait_ms,
            RecoveryMode::Rebuild { .. } => newest.rebuild_wait_ms,
        },
        state_unix_ms: newest.state_unix_ms,
        frees_unlimited: !is_takeover
            && survivors.values().any(|state| state.has_unlimited_autonomy),
        lost_holders: if is_takeover {
            &newest.unlimited_holders & &request.lost
        } else {
            BTreeSet::new()
        },
        step: next_step(survivors, begun, choice)?,
    })
}

/// Checks that the operator has accounted for every node. A forgotten node could go on granting
/// units under its autonomy.
fn check_members(
    request: &RecoveryRequest,
    survivors: &Survivors,
    chosen: NodeId,
) -> Result<(), RecoveryRefusal> {
    let mut known = BTreeSet::new();
    let mut removed = BTreeSet::new();
    for (&by, state) in survivors {
        let is_no_member = |node: &&NodeId| {
            state.removed.contains(node) || (by == chosen && !state.raft_members.contains(node))
        };
        if let Some(&node) = survivors.keys().find(is_no_member) {
            return Err(RecoveryRefusal::NotAMember { node, by });
        }
        known.extend(state.raft_members.iter().chain(state.members.keys()));
        removed.extend(&state.removed);
    }
    let is_unknown = |node: &&NodeId| !known.contains(*node) && !removed.contains(*node);
    if let Some(&node) = request.lost.iter().find(is_unknown) {
        return Err(RecoveryRefusal::UnknownNode { node });
    }
    let is_forgotten =
        |node: &&NodeId| !survivors.contains_key(node) && !request.lost.contains(node);
    match known.difference(&removed).find(is_forgotten) {
        Some(&node) => Err(RecoveryRefusal::Forgotten { node }),
        None => Ok(()),
    }
}

/// The recovery that an earlier or a concurrent command has begun for these survivors. A finished
/// one counts only if it has removed the lost nodes. Otherwise the same nodes have survived again.
fn begun_recovery<'a>(
    request: &RecoveryRequest,
    survivors: &'a Survivors,
) -> Option<&'a RecoveryId> {
    let is_for_survivors = |seal: &&Seal| seal.recovery.survivors.iter().eq(survivors.keys());
    // If the chosen node leads already, the loss of another survivor changes nothing for the rest.
    let has_leading_chosen = |seal: &&Seal| {
        survivors.iter().any(|(node, state)| {
            let choice = state.seal_of(&seal.recovery).and_then(|seal| seal.choice.as_ref());
            state.has_leader && choice.is_some_and(|choice| choice.chosen == *node)
        })
    };
    let mut unfinished = survivors.values().filter_map(SurvivorState::unfinished_seal);
    let has_removed_lost = |state: &&SurvivorState| {
        request.lost.is_subset(&state.removed) && request.lost.is_disjoint(&state.raft_members)
    };
    let mut finished = survivors.values().filter(has_removed_lost).flat_map(|state| &state.seal);
    let seal = unfinished.find(|seal| is_for_survivors(seal) || has_leading_chosen(seal));
    seal.or_else(|| finished.find(is_for_survivors)).map(|seal| &seal.recovery)
}

fn choose_mode(
    request: &RecoveryRequest,
    survivors: &Survivors,
    newest: &SurvivorState,
    begun: Option<&RecoveryId>,
) -> RecoveryMode {
    let mut unfinished = survivors.values().filter_map(SurvivorState::unfinished_seal);
    let follows_unfinished =
        unfinished.any(|seal| seal.needs_rebuild || Some(&seal.recovery) != begun);
    let has_half =
        |voters: &BTreeSet<NodeId>| 2 * count_survivors(voters, survivors) >= voters.len();
    if newest.voter_sets.iter().all(has_half) && !follows_unfinished && !request.wants_rebuild {
        RecoveryMode::Takeover
    } else {
        RecoveryMode::Rebuild { longest_checkout_ms: request.longest_checkout_ms }
    }
}

fn check_quorum_is_lost(
    survivors: &Survivors,
    newest: &SurvivorState,
    begun: Option<&RecoveryId>,
    mode: RecoveryMode,
) -> Result<(), RecoveryRefusal> {
    // A takeover is safe while lost nodes run. So their return does not stop one that has begun.
    let may_lost_run = begun.is_some() && mode == RecoveryMode::Takeover;
    let sealed = survivors.iter().find(|(_, state)| state.unfinished_seal().is_some());
    for (&node, state) in survivors {
        if state.has_leader {
            return Err(match sealed {
                Some((&sealed, _)) => RecoveryRefusal::SealedForGood { sealed, node },
                None => RecoveryRefusal::HasLeader { node },
            });
        }
        if let Some(&lost) = state.lost_that_answer.first().filter(|_| !may_lost_run) {
            return Err(RecoveryRefusal::LostNodeAnswers { lost, node });
        }
    }
    let is_quorum =
        |voters: &BTreeSet<NodeId>| 2 * count_survivors(voters, survivors) > voters.len();
    if newest.voter_sets.iter().all(is_quorum) && sealed.is_none() {
        return Err(RecoveryRefusal::SurvivorsAreQuorum);
    }
    Ok(())
}

/// Checks the operator's statement about the lost nodes. The survivors can't, if they are cut off.
fn check_others(
    others: &BTreeMap<NodeId, SurvivorState>,
    newest: &SurvivorState,
    mode: RecoveryMode,
) -> Result<(), RecoveryRefusal> {
    let own_recovery = newest.unfinished_seal().map(|seal| &seal.recovery);
    let left_generation = own_recovery.map_or(newest.generation_hash, |own| own.generation_hash);
    let is_other_recovery = |seal: &Seal| {
        seal.recovery.generation_hash == left_generation && Some(&seal.recovery) != own_recovery
    };
    let running = || others.iter().filter(|(_, other)| other.cluster == newest.cluster);
    for (&node, other) in running() {
        if other.seal.as_ref().is_some_and(is_other_recovery) {
            return Err(RecoveryRefusal::OthersHaveRecovered { node });
        }
        if other.has_leader {
            return Err(RecoveryRefusal::OthersHaveQuorum { node });
        }
    }
    match running().next() {
        Some((&node, _)) if mode != RecoveryMode::Takeover => {
            Err(RecoveryRefusal::OtherNodeRuns { node })
        }
        Some(_) | None => Ok(()),
    }
}

fn count_survivors(voters: &BTreeSet<NodeId>, survivors: &Survivors) -> usize {
    voters.iter().filter(|voter| survivors.contains_key(voter)).count()
}

fn next_step(
    survivors: &Survivors,
    begun: Option<&RecoveryId>,
    choice: RecoveryChoice,
) -> Result<RecoveryStep, RecoveryRefusal> {
    let nodes_where = |is_wanted: &dyn Fn(&SurvivorState) -> bool| -> Vec<NodeId> {
        survivors.iter().filter(|(_, state)| is_wanted(state)).map(|(node, _)| *node).collect()
    };
    // An interrupted recovery with other survivors may have sealed only some of these. The others
    // follow first, so that all have the same generation again.
    for Seal { recovery, .. } in survivors.values().filter_map(SurvivorState::unfinished_seal) {
        let nodes = nodes_where(&|state| state.generation_hash == recovery.generation_hash);
        if !nodes.is_empty() {
            return Ok(RecoveryStep::Seal { nodes, recovery: recovery.clone() });
        }
    }
    let one = choice.chosen;
    let generation_hash = survivors.get(&one).ok_or(RecoveryRefusal::NoSurvivors)?.generation_hash;
    if let Some(&other) = nodes_where(&|state| state.generation_hash != generation_hash).first() {
        return Err(RecoveryRefusal::Strangers { one, other });
    }
    let Some(recovery) = begun.cloned() else {
        let recovery =
            RecoveryId { generation_hash, survivors: survivors.keys().copied().collect() };
        return Ok(RecoveryStep::Seal { nodes: survivors.keys().copied().collect(), recovery });
    };
    let sealed =
        nodes_where(&|state| state.seal.as_ref().is_some_and(|seal| seal.choice.is_none()));
    if !sealed.is_empty() {
        return Ok(RecoveryStep::Resume { nodes: sealed, recovery, choice });
    }
    let nodes = nodes_where(&|state| state.unfinished_seal().is_some() || !state.has_leader);
    Ok(if nodes.is_empty() { RecoveryStep::Done } else { RecoveryStep::Wait { nodes } })
}

impl SurvivorState {
    fn seal_of(&self, recovery: &RecoveryId) -> Option<&Seal> {
        self.seal.as_ref().filter(|seal| seal.recovery == *recovery)
    }

    fn unfinished_seal(&self) -> Option<&Seal> {
        self.seal.as_ref().filter(|seal| !seal.is_finished(self.last_entry))
    }
}
