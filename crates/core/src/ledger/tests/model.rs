//! Applies random commands, with late duplicates among them, to the ledger and to a naive model of
//! which node holds which units. Both must agree after each command.
//!
//! The model consists of plain maps, and has no reserve: all units that are not allocated are free.
//! So a reserve that equals the free units proves conservation. From the ledger, the model takes
//! only which commands were accepted, how many units are entitled, and which sites may draw them.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::fixture::*;
use crate::id::{AllocationId, CheckoutId, Epoch, NodeId, PoolId, ProcessId};
use crate::ledger::command::{
    ActionOutcome, ActionRefusal, AllocationAction, AllocationLine, Command, CommandOutcome,
};
use crate::ledger::{AllocationState, Checkpoint, FrozenLease, Ledger, check_transition};

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn no_sequence_of_commands_breaks_the_ledger(steps in prop::collection::vec(any_step(), 1..80)) {
        let mut run = ModelCheck::new();
        for step in steps {
            run.run_step(&step);
        }
    }
}

const NODES: u64 = 4;
const POOLS: u32 = 3;

/// A random command. [`ModelCheck::build_command`] completes it from the state of the ledger. There, an index
/// selects an allocation.
#[derive(Clone, Debug)]
enum CommandStep {
    Open {
        node: u64,
        process: u8,
        is_stale: bool,
        dead_process: Option<u8>,
        contest: bool,
    },
    Heartbeat {
        node: u64,
        ahead: u64,
    },
    Operate {
        node: u64,
        actions: Vec<ActionStep>,
        is_stale: bool,
    },
    Freeze {
        node: u64,
        behind: u64,
    },
    Close {
        node: u64,
        used: Vec<(usize, u64)>,
    },
    Fence {
        node: u64,
        powered_off: bool,
    },
    Unfence {
        node: u64,
    },
    Unfreeze {
        from: usize,
        max: usize,
    },
    ConfirmLeaseEnd {
        from: usize,
        max: usize,
    },
    Remove {
        node: u64,
    },
    Entitle {
        units: [u64; POOLS as usize],
    },
    Day {
        year: u16,
    },
    /// Repeats an earlier command that was accepted.
    Repeat {
        index: usize,
    },
}

#[derive(Clone, Debug)]
enum ActionStep {
    Draw {
        pool: u32,
        units: u64,
    },
    Return {
        allocation: usize,
        units: u64,
    },
    Reclaim {
        checkout: u64,
        lines: Vec<(usize, u64)>,
    },
    HandOver {
        checkout: u64,
        to: u64,
        lines: Vec<(usize, u64)>,
    },
    Forget {
        checkout: u64,
    },
    /// Merges up to `most` allocations that are bound to the checkout, and perhaps any `other` one.
    Merge {
        checkout: u64,
        max: usize,
        other: Option<usize>,
    },
}

fn any_step() -> impl Strategy<Value = CommandStep> {
    let node = 1..=NODES;
    prop_oneof![
        4 => (
            (node.clone(), 1..=2_u8, prop::bool::weighted(0.2)),
            (prop::option::of(1..=2_u8), any::<bool>()),
        )
            .prop_map(|((node, process, is_stale), (gone, contest))| CommandStep::Open {
                node,
                process,
                is_stale,
                dead_process: gone,
                contest,
            }),
        2 => (node.clone(), 0..3_u64).prop_map(|(node, ahead)| CommandStep::Heartbeat { node, ahead }),
        12 => (node.clone(), prop::collection::vec(any_action(), 1..4), prop::bool::weighted(0.1))
            .prop_map(|(node, actions, is_stale)| CommandStep::Operate { node, actions, is_stale }),
        2 => (node.clone(), 0..2_u64).prop_map(|(node, behind)| CommandStep::Freeze { node, behind }),
        1 => (node.clone(), prop::collection::vec((0..4_usize, 0..4_u64), 0..3))
            .prop_map(|(node, used)| CommandStep::Close { node, used }),
        1 => (node.clone(), any::<bool>())
            .prop_map(|(node, powered_off)| CommandStep::Fence { node, powered_off }),
        2 => node.clone().prop_map(|node| CommandStep::Unfence { node }),
        2 => (0..8_usize, 1..4_usize).prop_map(|(from, most)| CommandStep::Unfreeze { from, max: most }),
        2 => (0..8_usize, 1..4_usize).prop_map(|(from, most)| CommandStep::ConfirmLeaseEnd { from, max: most }),
        1 => node.prop_map(|node| CommandStep::Remove { node: node.max(NODES - 1) }),
        1 => prop::array::uniform3(1..30_u64).prop_map(|units| CommandStep::Entitle { units }),
        1 => (2026..=2028_u16).prop_map(|year| CommandStep::Day { year }),
        4 => any::<prop::sample::Index>().prop_map(|index| CommandStep::Repeat { index: index.index(80) }),
    ]
}

fn any_action() -> impl Strategy<Value = ActionStep> {
    let lines = || prop::collection::vec((0..12_usize, 0..6_u64), 1..3);
    prop_oneof![
        5 => (0..=POOLS, 0..12_u64).prop_map(|(pool, units)| ActionStep::Draw { pool, units }),
        3 => (0..12_usize, 0..8_u64)
            .prop_map(|(allocation, units)| ActionStep::Return { allocation, units }),
        3 => (1..4_u64, lines())
            .prop_map(|(checkout, lines)| ActionStep::Reclaim { checkout, lines }),
        3 => (1..4_u64, 1..=NODES, lines())
            .prop_map(|(checkout, to, lines)| ActionStep::HandOver { checkout, to, lines }),
        2 => (1..4_u64).prop_map(|checkout| ActionStep::Forget { checkout }),
        3 => (1..4_u64, 1..4_usize, prop::option::weighted(0.1, 0..12_usize))
            .prop_map(|(checkout, most, other)| ActionStep::Merge { checkout, max: most, other }),
    ]
}

struct ModelCheck {
    ledger: Ledger,
    model: LedgerModel,
    serial: u64,
    /// Accepted commands that change nothing if they are repeated.
    repeatable: Vec<Command>,
}

impl ModelCheck {
    fn new() -> Self {
        let sets = || sets([20, 10, 10]);
        let nodes: Vec<_> = (1..=NODES).map(|node| (node, site(node))).collect();
        let ledger = bootstrapped_ledger(&nodes, sets());
        Self { ledger, model: LedgerModel::default(), serial: 1, repeatable: Vec::new() }
    }

    /// Applies one step to the ledger and the model, and compares them.
    fn run_step(&mut self, step: &CommandStep) {
        if let CommandStep::Repeat { index } = step {
            if let Some(late) = self.repeatable.get(index % self.repeatable.len().max(1)).cloned() {
                self.assert_repeat_changes_nothing(&late);
            }
            return;
        }
        let command = self.build_command(step);
        let before = self.ledger.clone();
        let outcome = self.ledger.apply(&command);
        assert_eq!(check_transition(&before, &self.ledger), Ok(()), "{command:?}");
        self.model.apply(&before, &command, &outcome);
        self.model.assert_matches_ledger(&self.ledger, &command);
        if matches!(outcome, CommandOutcome::Refused(_)) {
            assert_eq!(
                without_version(&self.ledger),
                without_version(&before),
                "refused: {command:?}"
            );
            return;
        }
        // A late `Day` sets the ledger's day back, until the leader reports the day again.
        if !matches!(command, Command::SetDay { .. }) {
            self.assert_repeat_changes_nothing(&command);
            if let Command::OpenLease { .. } | Command::Operate { .. } = command {
                assert_eq!(self.ledger.apply(&command), outcome, "a repeat gets the same answer");
            }
            // If no lease was opened because another process has one, a later repeat may open one.
            let is_held_off = matches!(outcome, CommandOutcome::LeaseHeld { .. });
            if self.is_repeatable(&command) && !is_held_off {
                self.repeatable.push(command);
            }
        }
    }

    /// Whether a late repeat of the command must change nothing.
    fn is_repeatable(&self, command: &Command) -> bool {
        // A late repeat may undo a newer order.
        if matches!(command, Command::Fence { .. } | Command::Unfence { .. }) {
            return false;
        }
        // If an allocation could not unfreeze yet, a later repeat may unfreeze it. Leaders never propose
        // such a command.
        let Command::Unfreeze { allocations } = command else { return true };
        allocations.iter().all(|id| self.ledger.allocation(*id).is_none())
    }

    fn assert_repeat_changes_nothing(&mut self, repeated: &Command) {
        let before = without_version(&self.ledger);
        self.ledger.apply(repeated);
        assert_eq!(without_version(&self.ledger), before, "repeated: {repeated:?}");
    }

    fn build_command(&mut self, step: &CommandStep) -> Command {
        match step.clone() {
            CommandStep::Open { node, process: by, is_stale, dead_process: gone, contest } => {
                let newest = newest_epoch(&self.ledger, node);
                let after = if is_stale { Epoch(newest.0.saturating_sub(1)) } else { newest };
                let (process, gone) = (process(by), gone.map(process).into_iter().collect());
                let lease = self.ledger.node(NodeId(node)).and_then(|it| it.lease.as_ref());
                let contest = lease.filter(|_| contest).map(|lease| lease.seq);
                Command::OpenLease {
                    node: NodeId(node),
                    process,
                    after,
                    dead_processes: gone,
                    takeover_seq: contest,
                }
            }
            CommandStep::Heartbeat { node, ahead } => {
                let (epoch, seq) = self.epoch_and_seq(node);
                heartbeat(node, epoch, seq + ahead)
            }
            CommandStep::Operate { node, actions, is_stale } => {
                let view = self.ledger.view(NodeId(node));
                let number = if is_stale { view.operation + 2 } else { view.operation + 1 };
                let actions: Vec<_> = actions.iter().map(|it| self.build_action(it)).collect();
                operate(node, view.newest_epoch, number, &actions)
            }
            CommandStep::Freeze { node, behind } => {
                let (epoch, seq) = self.epoch_and_seq(node);
                let seq = seq.saturating_sub(behind);
                Command::Freeze { node: NodeId(node), epoch, seq, silent_ms: 10_000 }
            }
            CommandStep::Close { node, used } => {
                let line = |(index, units): &(usize, u64)| AllocationLine {
                    allocation: self.pick_allocation(*index),
                    units: unit_count(*units),
                };
                let epoch = newest_epoch(&self.ledger, node);
                Command::CloseLease {
                    node: NodeId(node),
                    epoch,
                    used: used.iter().map(line).collect(),
                }
            }
            CommandStep::Fence { node, powered_off } => {
                let epoch = newest_epoch(&self.ledger, node);
                Command::Fence { node: NodeId(node), epoch, powered_off }
            }
            CommandStep::Unfence { node } => Command::Unfence { node: NodeId(node) },
            CommandStep::Unfreeze { from, max: most } => {
                Command::Unfreeze { allocations: self.pick_frozen(from, most) }
            }
            CommandStep::ConfirmLeaseEnd { from, max: most } => {
                Command::ConfirmLeaseEnd { allocations: self.pick_frozen(from, most) }
            }
            CommandStep::Remove { node } => remove(NodeId(node)),
            CommandStep::Entitle { units } => {
                self.serial += 1;
                install(self.serial, sets(units))
            }
            CommandStep::Day { year } => Command::SetDay { day: date(&format!("{year}-06-01")) },
            CommandStep::Repeat { .. } => unreachable!("`take` handles repeats itself"),
        }
    }

    /// Up to `most` frozen allocations, without the first `from` ones.
    fn pick_frozen(&self, from: usize, most: usize) -> Vec<AllocationId> {
        let frozen = self.ledger.allocations().filter(|(_, it)| is_frozen(it.state));
        frozen.map(|(id, _)| *id).skip(from).take(most).collect()
    }

    fn build_action(&self, step: &ActionStep) -> AllocationAction {
        let lines = |lines: &[(usize, u64)]| -> Vec<(AllocationId, u64)> {
            lines.iter().map(|(index, units)| (self.pick_allocation(*index), *units)).collect()
        };
        match step {
            ActionStep::Draw { pool, units } => draw(PoolId(*pool), *units),
            ActionStep::Return { allocation, units } => {
                return_units(self.pick_allocation(*allocation), *units)
            }
            ActionStep::Reclaim { checkout, lines: of } => reclaim(*checkout, &lines(of)),
            ActionStep::HandOver { checkout, to, lines: of } => {
                hand_over(*checkout, *to, &lines(of))
            }
            ActionStep::Forget { checkout } => forget(*checkout),
            ActionStep::Merge { checkout: counter, max: most, other } => {
                let is_its =
                    |it: &ModelAllocation| it.bound.is_some_and(|(it, _)| it == checkout(*counter));
                let bound =
                    self.model.allocations.iter().filter(|(_, it)| is_its(it) && it.units > 0);
                let bound = bound.map(|(id, _)| *id).take(*most);
                let bound: Vec<_> = bound.chain(other.map(|it| self.pick_allocation(it))).collect();
                merge(*counter, &bound)
            }
        }
    }

    /// An allocation that exists or has existed. Before the first one, an id that does not exist.
    fn pick_allocation(&self, index: usize) -> AllocationId {
        let known = &self.model.all_ids;
        known.get(index % known.len().max(1)).copied().unwrap_or(AllocationId(999_999))
    }

    /// The newest epoch of a node, and the number of its newest heartbeat.
    fn epoch_and_seq(&self, node: u64) -> (Epoch, u64) {
        let lease = self.ledger.node(NodeId(node)).and_then(|node| node.lease.as_ref());
        lease.map_or((Epoch(0), 0), |lease| (lease.epoch, lease.seq))
    }
}

/// An allocation in the model.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ModelAllocation {
    node: NodeId,
    epoch: Epoch,
    pool: PoolId,
    units: u64,
    state: AllocationState,
    /// The checkout that the units belong to, and the allocation that they were first taken from.
    bound: Option<(CheckoutId, AllocationId)>,
}

#[derive(Default)]
struct LedgerModel {
    /// The last number given to an epoch or an allocation.
    last_number: u64,
    allocations: BTreeMap<AllocationId, ModelAllocation>,
    /// All allocations that were ever made.
    all_ids: Vec<AllocationId>,
    /// The traces: for each checkout that left an allocation, where it went.
    forwarding: BTreeMap<(AllocationId, CheckoutId), AllocationId>,
    leases: BTreeMap<NodeId, (Epoch, ProcessId)>,
    fenced: BTreeSet<NodeId>,
}

type ModelActionResult = Result<ActionOutcome, ActionRefusal>;

impl LedgerModel {
    /// Applies a command to the model, if the ledger has accepted it. Also checks the answers to an
    /// operation.
    fn apply(&mut self, before: &Ledger, command: &Command, outcome: &CommandOutcome) {
        match (command, outcome) {
            (
                Command::OpenLease {
                    node,
                    process,
                    dead_processes: gone,
                    takeover_seq: contest,
                    ..
                },
                CommandOutcome::Opened { epoch },
            ) if self.leases.get(node) != Some(&(*epoch, *process)) => {
                assert!(!self.fenced.contains(node), "a fenced node opened a lease");
                let holder = self.leases.get(node).map(|(_, holder)| *holder);
                let is_live = before
                    .node(*node)
                    .is_some_and(|it| it.lease.as_ref().is_some_and(|lease| lease.live));
                let is_over =
                    holder == Some(*process) || holder.is_some_and(|holder| gone.contains(&holder));
                assert!(!is_live || is_over || contest.is_some(), "two processes have a lease");
                let lease = if is_over { FrozenLease::Ended } else { FrozenLease::MaybeLive };
                self.end_lease(*node, lease);
                self.last_number += 1;
                assert_eq!(epoch.0, self.last_number, "an epoch gets the next number");
                self.leases.insert(*node, (*epoch, *process));
            }
            (Command::Freeze { node, .. }, CommandOutcome::Done) => {
                self.end_lease(*node, FrozenLease::Ended)
            }
            (Command::Remove { node, .. }, CommandOutcome::Done) => {
                self.end_lease(*node, FrozenLease::MaybeLive)
            }
            (Command::CloseLease { node, used, .. }, CommandOutcome::Done) => {
                let drawn = |(_, it): &(&AllocationId, &mut ModelAllocation)| {
                    it.node == *node && !is_frozen(it.state) && it.bound.is_none()
                };
                let places: Vec<_> =
                    used.iter().map(|it| self.merged_into(it.allocation)).collect();
                for (id, loan) in self.allocations.iter_mut().filter(drawn) {
                    let in_use = used.iter().zip(&places);
                    let in_use = in_use.filter(|(_, at)| *at == id).map(|(line, _)| line);
                    loan.units = loan.units.min(in_use.map(|line| line.units.get()).sum());
                }
                self.end_lease(*node, FrozenLease::Ended);
            }
            (Command::Fence { node, powered_off, .. }, CommandOutcome::Done) => {
                self.fence(*node, *powered_off);
            }
            (Command::Unfence { node }, CommandOutcome::Done) => {
                self.fenced.remove(node);
            }
            (Command::ConfirmLeaseEnd { allocations }, CommandOutcome::Done) => {
                for id in allocations {
                    if let Some(loan) =
                        self.allocations.get_mut(id).filter(|it| is_frozen(it.state))
                    {
                        loan.state = AllocationState::Frozen(FrozenLease::Ended);
                    }
                }
            }
            (Command::Unfreeze { allocations }, CommandOutcome::Done) => {
                for id in allocations {
                    let ended = AllocationState::Frozen(FrozenLease::Ended);
                    if self.allocations.get(id).is_none_or(|it| it.state != ended) {
                        continue;
                    }
                    self.allocations.remove(id);
                    self.forwarding.retain(|(from, _), _| from != id);
                }
            }
            (Command::Operate { node, epoch, actions, .. }, CommandOutcome::Operated(outcomes)) => {
                assert_eq!(self.leases.get(node).map(|(epoch, _)| epoch), Some(epoch));
                for (action, outcome) in actions.iter().zip(outcomes) {
                    let expected = self
                        .apply_action(before, *node, *epoch, action)
                        .unwrap_or_else(ActionOutcome::Refused);
                    assert_eq!(*outcome, expected, "{action:?}");
                }
            }
            _ => {}
        }
    }

    fn fence(&mut self, node: NodeId, powered_off: bool) {
        self.fenced.insert(node);
        self.end_lease(node, FrozenLease::MaybeLive);
        if powered_off {
            let off = |it: &&mut ModelAllocation| it.node == node && is_frozen(it.state);
            let ended = AllocationState::Frozen(FrozenLease::Ended);
            self.allocations.values_mut().filter(off).for_each(|it| it.state = ended);
        }
    }

    /// Ends the lease of a node, and freezes its allocations.
    fn end_lease(&mut self, node: NodeId, lease: FrozenLease) {
        self.leases.remove(&node);
        let live = |it: &&mut ModelAllocation| it.node == node && !is_frozen(it.state);
        let frozen = AllocationState::Frozen(lease);
        self.allocations.values_mut().filter(live).for_each(|it| it.state = frozen);
    }

    fn apply_action(
        &mut self,
        before: &Ledger,
        node: NodeId,
        epoch: Epoch,
        action: &AllocationAction,
    ) -> ModelActionResult {
        match action {
            AllocationAction::Draw { pool, units } => {
                self.draw(before, node, epoch, *pool, units.get())
            }
            AllocationAction::Return { allocation, units } => {
                self.return_units(node, *allocation, units.get())
            }
            AllocationAction::Reclaim { checkout, lines } => {
                self.reclaim(node, epoch, *checkout, lines)
            }
            AllocationAction::HandOver { checkout, to, lines } => {
                self.hand_over(node, *to, *checkout, lines)
            }
            AllocationAction::Forget { checkouts } => {
                self.forget(node, checkouts);
                Ok(ActionOutcome::Done)
            }
            AllocationAction::Merge { checkout, allocations } => {
                self.merge(node, epoch, *checkout, allocations)
            }
        }
    }

    fn merge(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        checkout: CheckoutId,
        allocations: &[AllocationId],
    ) -> ModelActionResult {
        let distinct: BTreeSet<_> = allocations.iter().collect();
        if allocations.is_empty() || distinct.len() != allocations.len() {
            return Err(ActionRefusal::Malformed);
        }
        for id in allocations {
            let loan = self.owned_live_allocation(node, *id)?;
            if loan.bound.is_none_or(|(owner, _)| owner != checkout) {
                return Err(ActionRefusal::NotYours);
            }
            if loan.units == 0 {
                return Err(ActionRefusal::TooFewUnits);
            }
        }
        if self.forwarding.keys().any(|(_, it)| *it == checkout) {
            return Err(ActionRefusal::OldReceiptMayBeValid);
        }
        let mut into = Vec::new();
        for id in allocations {
            let loan = self.allocations.get_mut(id).unwrap();
            let (pool, units) = (loan.pool, std::mem::take(&mut loan.units));
            let open = self.allocations.iter().find(|(_, it)| {
                it.node == node && it.pool == pool && !is_frozen(it.state) && it.bound.is_none()
            });
            let open = open.map(|(id, _)| *id).unwrap_or_else(|| {
                let state = AllocationState::Live;
                self.insert_allocation(ModelAllocation {
                    node,
                    epoch,
                    pool,
                    units: 0,
                    state,
                    bound: None,
                })
            });
            self.allocations.get_mut(&open).unwrap().units += units;
            self.forwarding.insert((*id, checkout), open);
            into.push(open);
        }
        Ok(ActionOutcome::Merged { into })
    }

    fn merged_into(&self, id: AllocationId) -> AllocationId {
        let merged = self.allocations.get(&id).filter(|it| it.units == 0).and_then(|from| {
            let into = *self.forwarding.get(&(id, from.bound?.0))?;
            let is_merged = |it: &ModelAllocation| it.bound.is_none() && it.epoch == from.epoch;
            self.allocations.get(&into).is_some_and(is_merged).then_some(into)
        });
        merged.unwrap_or(id)
    }

    fn draw(
        &mut self,
        before: &Ledger,
        node: NodeId,
        epoch: Epoch,
        pool: PoolId,
        units: u64,
    ) -> ModelActionResult {
        let terms = &before.pools().get(&pool).ok_or(ActionRefusal::UnknownPool)?.spec;
        if before.sets().check_draw(terms, before.site_of(node).unwrap()).is_err() {
            return Err(ActionRefusal::NotServedHere);
        }
        let units = units.min(terms.entitled.get().saturating_sub(self.allocated_units(pool)));
        let own = self.allocations.values_mut().find(|it| {
            it.node == node && it.pool == pool && !is_frozen(it.state) && it.bound.is_none()
        });
        match own {
            Some(loan) => loan.units += units,
            None if units > 0 => {
                self.insert_allocation(ModelAllocation {
                    node,
                    epoch,
                    pool,
                    units,
                    state: AllocationState::Live,
                    bound: None,
                });
            }
            None => {}
        }
        Ok(ActionOutcome::Drawn { units: unit_count(units) })
    }

    fn return_units(&mut self, node: NodeId, id: AllocationId, units: u64) -> ModelActionResult {
        let loan = self.owned_live_allocation(node, id)?;
        if units == 0 {
            return Err(ActionRefusal::Malformed);
        }
        loan.units = loan.units.checked_sub(units).ok_or(ActionRefusal::TooFewUnits)?;
        let (left, bound) = (loan.units, loan.bound);
        if let Some((_, origin)) = bound {
            if let Some(origin) = self.allocations.get_mut(&origin).filter(|it| is_frozen(it.state))
            {
                origin.units += units;
            }
            if left == 0 {
                self.allocations.remove(&id);
            }
        }
        Ok(ActionOutcome::Done)
    }

    fn reclaim(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        checkout: CheckoutId,
        lines: &[AllocationLine],
    ) -> ModelActionResult {
        require_distinct(lines)?;
        let mut found = Vec::new();
        let mut withheld = Vec::new();
        for line in lines {
            let mut at = line.allocation;
            while let Some(next) = self.forwarding.get(&(at, checkout)) {
                at = *next;
                if !self.allocations.contains_key(&at) {
                    return Err(ActionRefusal::CheckoutEnded);
                }
            }
            let loan = self.allocations.get(&at).ok_or(ActionRefusal::UnknownAllocation)?;
            if !is_frozen(loan.state) {
                return Ok(ActionOutcome::LiveAt { node: loan.node });
            }
            if loan.state == AllocationState::Frozen(FrozenLease::MaybeLive) {
                withheld.push(line.allocation);
                continue;
            }
            if loan.bound.is_some_and(|(owner, _)| owner != checkout) {
                return Err(ActionRefusal::NotYours);
            }
            match found.iter_mut().find(|(known, _)| *known == at) {
                Some((_, units)) => *units += line.units.get(),
                None => found.push((at, line.units.get())),
            }
        }
        if !withheld.is_empty() {
            return Ok(ActionOutcome::Withheld { allocations: withheld });
        }
        if found.iter().any(|(at, units)| self.allocations[at].units < *units) {
            return Err(ActionRefusal::TooFewUnits);
        }
        for (at, units) in found {
            self.move_units(at, units, checkout, node, epoch);
        }
        Ok(ActionOutcome::Done)
    }

    fn hand_over(
        &mut self,
        node: NodeId,
        to: NodeId,
        checkout: CheckoutId,
        lines: &[AllocationLine],
    ) -> ModelActionResult {
        require_distinct(lines)?;
        let (epoch, _) = *self.leases.get(&to).ok_or(ActionRefusal::NoLease)?;
        for line in lines {
            if self.owned_live_allocation(node, line.allocation)?.units < line.units.get() {
                return Err(ActionRefusal::TooFewUnits);
            }
        }
        for line in lines {
            self.move_units(line.allocation, line.units.get(), checkout, to, epoch);
        }
        Ok(ActionOutcome::Done)
    }

    fn move_units(
        &mut self,
        from: AllocationId,
        units: u64,
        checkout: CheckoutId,
        node: NodeId,
        epoch: Epoch,
    ) {
        let loan = self.allocations.get_mut(&from).unwrap();
        loan.units -= units;
        let origin = loan.bound.map_or(from, |(_, origin)| origin);
        let pool = loan.pool;
        let bound = Some((checkout, origin));
        let id = self.insert_allocation(ModelAllocation {
            node,
            epoch,
            pool,
            units,
            state: AllocationState::Live,
            bound,
        });
        self.forwarding.insert((from, checkout), id);
    }

    fn forget(&mut self, node: NodeId, checkouts: &[CheckoutId]) {
        let loans = &self.allocations;
        let is_own = |id: &AllocationId| {
            loans.get(id).is_some_and(|it| it.node == node && !is_frozen(it.state))
        };
        let gone: Vec<_> = self
            .forwarding
            .keys()
            .filter(|(id, it)| checkouts.contains(it) && is_own(id))
            .copied()
            .collect();
        for key in gone {
            self.forwarding.remove(&key);
            if self.allocations.get(&key.0).is_some_and(|it| it.bound.is_some() && it.units == 0) {
                self.allocations.remove(&key.0);
            }
        }
    }

    /// The allocation with this number, if it is live and belongs to the node.
    fn owned_live_allocation(
        &mut self,
        node: NodeId,
        id: AllocationId,
    ) -> Result<&mut ModelAllocation, ActionRefusal> {
        let loan = self.allocations.get_mut(&id).ok_or(ActionRefusal::UnknownAllocation)?;
        if loan.node != node || is_frozen(loan.state) {
            return Err(ActionRefusal::NotYours);
        }
        Ok(loan)
    }

    /// Adds an allocation under the next number.
    fn insert_allocation(&mut self, loan: ModelAllocation) -> AllocationId {
        self.last_number += 1;
        let id = AllocationId(self.last_number);
        self.all_ids.push(id);
        self.allocations.insert(id, loan);
        id
    }

    /// The allocated units of a pool.
    fn allocated_units(&self, pool: PoolId) -> u64 {
        self.allocations.values().filter(|it| it.pool == pool).map(|it| it.units).sum()
    }

    fn assert_matches_ledger(&self, ledger: &Ledger, command: &Command) {
        let loans: BTreeMap<AllocationId, ModelAllocation> = ledger
            .allocations()
            .map(|(id, it)| {
                let bound = it.bound.map(|bound| (bound.checkout, bound.origin));
                let (node, epoch, pool, units) = (it.node, it.epoch, it.pool, it.units.get());
                (*id, ModelAllocation { node, epoch, pool, units, state: it.state, bound })
            })
            .collect();
        assert_eq!(loans, self.allocations, "after {command:?}");
        for (id, pool) in ledger.pools() {
            let free = i128::from(pool.spec.entitled.get()) - i128::from(self.allocated_units(*id));
            assert_eq!(i128::from(pool.reserve), free, "reserve of pool {id} after {command:?}");
        }
    }
}

fn require_distinct(lines: &[AllocationLine]) -> Result<(), ActionRefusal> {
    let is_good = lines.iter().enumerate().all(|(index, line)| {
        !line.units.is_zero() && lines[..index].iter().all(|it| it.allocation != line.allocation)
    });
    if is_good { Ok(()) } else { Err(ActionRefusal::Malformed) }
}

fn is_frozen(state: AllocationState) -> bool {
    state != AllocationState::Live
}

fn site(node: u64) -> &'static str {
    if node % 2 == 1 { "east" } else { "west" }
}

/// One pool of `cpa`, and two of `asr.tier1`. The last one has its home at site east.
fn sets(units: [u64; POOLS as usize]) -> Vec<crate::entitlement::LicenseSet> {
    let [cpa, asr, east] = units;
    vec![
        production_set("all", &[("cpa", cpa), ("asr.tier1", asr)]),
        with_home("east", production_set("east", &[("asr.tier1", east)])),
    ]
}

/// The ledger without what even a repeat or a refused command changes.
fn without_version(ledger: &Ledger) -> Ledger {
    // A late heartbeat sets an old time of day. The ledger decides nothing by it.
    let mut ledger = ledger.clone();
    ledger.checkpoint = Checkpoint::default();
    ledger.events.set_wall_time(0);
    ledger
}
