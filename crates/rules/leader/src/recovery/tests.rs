//! The planner's rules, with survivors that obey each step at once.

use std::assert_matches;

use super::*;

fn ids(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

struct Cluster {
    survivors: BTreeMap<NodeId, SurvivorState>,
    generations: BTreeMap<NodeId, Generation>,
    request: RecoveryRequest,
}

const REBUILD: RecoveryMode = RecoveryMode::Rebuild { longest_checkout_ms: 60_000 };

impl Cluster {
    fn new(survivors: &[u64], lost: &[u64]) -> Self {
        let all = &ids(survivors) | &ids(lost);
        let state = SurvivorState {
            generation_hash: hash_generation(Generation::default()),
            term: 7,
            last_entry: LogPosition { term: 7, leader: 1, index: 50 },
            voter_sets: vec![all.clone()],
            members: all.iter().map(|node| (*node, None)).collect(),
            raft_members: all,
            ..SurvivorState::default()
        };
        Self {
            survivors: ids(survivors).into_iter().map(|node| (node, state.clone())).collect(),
            generations: BTreeMap::new(),
            request: RecoveryRequest {
                lost: ids(lost),
                longest_checkout_ms: 60_000,
                wants_rebuild: false,
            },
        }
    }

    fn node(&mut self, node: u64) -> &mut SurvivorState {
        self.survivors.get_mut(&NodeId(node)).unwrap()
    }

    fn plan(&self) -> Result<RecoveryPlan, RecoveryRefusal> {
        plan(&self.request, &self.survivors, &BTreeMap::new())
    }

    /// Performs the next step at its first node only.
    fn step(&mut self) {
        match self.plan().unwrap().step {
            RecoveryStep::Seal { nodes, recovery } => {
                let generation = self.generations.entry(nodes[0]).or_default();
                *generation = recovery.next_generation(*generation).unwrap();
                let state = self.survivors.get_mut(&nodes[0]).unwrap();
                state.generation_hash = hash_generation(*generation);
                let needs_rebuild = state.seal.is_some();
                let order = OperatorOrder::default();
                state.seal = Some(Seal {
                    recovery,
                    needs_rebuild,
                    closed_lease: None,
                    choice: None,
                    order,
                    served_unix_ms: None,
                    resumed_unix_ms: None,
                });
            }
            RecoveryStep::Resume { nodes, choice, .. } => {
                self.node(nodes[0].0).seal.as_mut().unwrap().choice = Some(choice);
            }
            RecoveryStep::Wait { nodes } => {
                let lost = self.request.lost.clone();
                let state = self.node(nodes[0].0);
                state.last_entry.term = state.seal.clone().unwrap().choice.unwrap().term;
                state.has_leader = true;
                state.raft_members = &state.raft_members - &lost;
                state.removed = lost;
            }
            RecoveryStep::Done => {}
        }
    }

    fn finish(&mut self) -> RecoveryMode {
        (0..20).for_each(|_| self.step());
        let plan = self.plan().unwrap();
        assert_eq!(plan.step, RecoveryStep::Done);
        plan.mode
    }
}

#[test]
fn half_of_every_set_of_voters_takes_over_and_fewer_rebuild() {
    assert_eq!(Cluster::new(&[1, 2], &[3, 4]).finish(), RecoveryMode::Takeover);
    assert_eq!(Cluster::new(&[1], &[2]).finish(), RecoveryMode::Takeover);
    assert_eq!(Cluster::new(&[1], &[2, 3]).finish(), REBUILD);
    let mut joint = Cluster::new(&[1], &[2, 3]);
    joint.node(1).voter_sets = vec![ids(&[1, 2]), ids(&[1, 2, 3])];
    assert_eq!(joint.finish(), REBUILD);
}

#[test]
fn of_two_leaders_in_one_term_the_higher_has_the_newer_log() {
    let mut cluster = Cluster::new(&[1, 2], &[3, 4]);
    assert_eq!(cluster.plan().unwrap().chosen, NodeId(1));
    cluster.node(2).last_entry = LogPosition { term: 7, leader: 3, index: 20 };
    assert_eq!(cluster.plan().unwrap().chosen, NodeId(2));
}

#[test]
fn nothing_is_sealed_unless_the_quorum_is_lost_and_every_node_is_accounted_for() {
    let refusal = |change: fn(&mut Cluster)| {
        let mut cluster = Cluster::new(&[1, 2], &[3, 4]);
        change(&mut cluster);
        cluster.plan().unwrap_err()
    };
    let [one, two, three, four] = [1, 2, 3, 4].map(NodeId);
    let has_leader = refusal(|cluster| cluster.node(2).has_leader = true);
    assert_eq!(has_leader, RecoveryRefusal::HasLeader { node: two });
    let answers = refusal(|cluster| cluster.node(1).lost_that_answer = ids(&[3]));
    assert_eq!(answers, RecoveryRefusal::LostNodeAnswers { lost: three, node: one });
    let forgotten = refusal(|cluster| cluster.request.lost = ids(&[3]));
    assert_eq!(forgotten, RecoveryRefusal::Forgotten { node: four });
    let mistyped = refusal(|cluster| cluster.request.lost = ids(&[3, 44]));
    assert_eq!(mistyped, RecoveryRefusal::UnknownNode { node: NodeId(44) });
    let removed = refusal(|cluster| cluster.node(2).removed = ids(&[1]));
    assert_eq!(removed, RecoveryRefusal::NotAMember { node: one, by: two });
    let strangers = refusal(|cluster| cluster.node(2).generation_hash = Digest([1; 16]));
    assert_eq!(strangers, RecoveryRefusal::Strangers { one, other: two });
    assert_eq!(Cluster::new(&[1, 2], &[3]).plan(), Err(RecoveryRefusal::SurvivorsAreQuorum));
}

#[test]
fn if_a_survivor_dies_during_a_takeover_the_others_rebuild() {
    // Node 5 is a learner, so the others are still half of the voters without it.
    for steps_before in 1..=7 {
        let mut cluster = Cluster::new(&[1, 2, 5], &[3, 4]);
        cluster
            .survivors
            .values_mut()
            .for_each(|state| state.voter_sets = vec![ids(&[1, 2, 3, 4])]);
        (0..steps_before).for_each(|_| cluster.step());
        cluster.survivors.remove(&NodeId(5));
        cluster.survivors.values_mut().for_each(|state| state.has_leader = false);
        cluster.request.lost.insert(NodeId(5));
        assert_eq!(cluster.finish(), REBUILD, "after {steps_before} steps");
    }
}

#[test]
fn a_node_that_joins_the_recovered_cluster_at_once_is_not_taken_for_a_forgotten_one() {
    let mut cluster = Cluster::new(&[1], &[2, 3]);
    cluster.finish();
    cluster.node(1).raft_members.insert(NodeId(9));
    assert_eq!(cluster.plan().unwrap().step, RecoveryStep::Done);
}

#[test]
fn the_same_node_can_survive_twice() {
    let mut cluster = Cluster::new(&[1], &[2]);
    cluster.finish();
    // Node 5 has joined, and died in the middle of its removal.
    let state = cluster.node(1);
    state.has_leader = false;
    state.removed = ids(&[2, 5]);
    state.raft_members = ids(&[1, 5]);
    state.voter_sets = vec![ids(&[1, 5])];
    cluster.request.lost = ids(&[5]);
    assert_matches!(cluster.plan().unwrap().step, RecoveryStep::Seal { .. });
}

#[test]
fn a_sealed_node_is_resumed_if_another_survivor_dies_after_the_chosen_one_leads() {
    let mut cluster = Cluster::new(&[1, 2, 3], &[4, 5, 6]);
    (0..4).for_each(|_| cluster.step());
    cluster.node(1).last_entry.term = 8;
    cluster.node(1).has_leader = true;
    cluster.survivors.remove(&NodeId(3));
    cluster.request.lost.insert(NodeId(3));
    let step = cluster.plan().unwrap().step;
    assert_matches!(&step, RecoveryStep::Resume { nodes, .. } if nodes[..] == [NodeId(2)]);
}

#[test]
fn the_bytes_of_a_seal_never_change() {
    let stored = br#"{"format":1,"seal":{"recovery":{"generation_hash":[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],"survivors":[1,2]},"needs_rebuild":false,"closed_lease":{"node":1,"epoch":4,"used":[{"allotment":9,"units":2}]},"choice":{"chosen":2,"term":8,"mode":{"Rebuild":{"longest_checkout_ms":60000}},"closed_leases":[]},"order":{"by":"admin","reason":"fire"}}}"#;
    assert_eq!(Seal::from_bytes(stored).unwrap().to_bytes(), stored);
    assert_eq!(Seal::from_bytes(&stored[..100]), None);
}

#[test]
fn lost_nodes_that_answer_the_operator_stop_a_rebuild_and_a_second_takeover() {
    let node = NodeId(3);
    let plan_beside = |survivors: &[u64], lost: &[u64], other: &SurvivorState| {
        let Cluster { request, survivors, .. } = Cluster::new(survivors, lost);
        plan(&request, &survivors, &[(node, other.clone())].into()).map(|plan| plan.mode)
    };
    let mut west = Cluster::new(&[3, 4], &[1, 2]);
    let cut_off = west.node(3).clone();
    let with_leader = SurvivorState { has_leader: true, ..cut_off.clone() };
    let stranger = SurvivorState { cluster: ClusterId([9; 16]), ..with_leader.clone() };
    let RecoveryStep::Seal { recovery, .. } = west.plan().unwrap().step else { panic!("no seal") };
    let order = OperatorOrder::default();
    let seal = Seal {
        recovery,
        needs_rebuild: false,
        closed_lease: None,
        choice: None,
        order,
        served_unix_ms: None,
        resumed_unix_ms: None,
    };
    let sealed = SurvivorState { seal: Some(seal), ..cut_off.clone() };

    assert_eq!(plan_beside(&[1], &[2, 3], &cut_off), Err(RecoveryRefusal::OtherNodeRuns { node }));
    assert_eq!(plan_beside(&[1], &[2, 3], &stranger), Ok(REBUILD));
    let take_over = |other| plan_beside(&[1, 2], &[3, 4], other);
    assert_eq!(take_over(&cut_off), Ok(RecoveryMode::Takeover));
    assert_eq!(take_over(&with_leader), Err(RecoveryRefusal::OthersHaveQuorum { node }));
    assert_eq!(take_over(&sealed), Err(RecoveryRefusal::OthersHaveRecovered { node }));
}

#[test]
fn unlimited_units_stay_with_lost_nodes_until_a_takeover_turns_into_a_rebuild() {
    let mut cluster = Cluster::new(&[1, 2], &[3, 4]);
    cluster.node(1).unlimited_holders = ids(&[1, 3]);
    cluster.node(2).has_unlimited_autonomy = true;
    let takeover = cluster.plan().unwrap();
    assert_eq!((takeover.frees_unlimited, takeover.lost_holders), (false, ids(&[3])));
    (0..2).for_each(|_| cluster.step());
    cluster.request.wants_rebuild = true;
    let rebuild = cluster.plan().unwrap();
    assert_eq!((rebuild.frees_unlimited, rebuild.lost_holders), (true, ids(&[])));
}

#[test]
fn a_refusal_names_nodes_and_keeps_their_ids_in_commands() {
    let refusal = RecoveryRefusal::SealedForGood { sealed: NodeId(1), node: NodeId(2) };
    let text = refusal.describe(|node| format!("east-{node}"));
    assert!(text.starts_with("node east-1 is sealed, but node east-2 has a leader"), "{text}");
    assert!(text.contains("run `leasehold node remove 1` at node east-2"), "{text}");
}
