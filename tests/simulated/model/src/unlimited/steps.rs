//! The steps of the model of an unlimited autonomy, and the commands that they apply to the real ledger. Each
//! step is tried in each state, and returns `None` where it is not enabled.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_ledger::command::{AllocationAction, AllocationLine, Command};
use leasehold_ledger::id::{CheckoutId, Epoch, NodeId, ProcessId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::units::Units;
use leasehold_ledger::{
    AllocationState, FrozenLease, HolderStep, HomeSetting, LeaseRecord, Ledger, Placement,
    UNLIMITED_AUTONOMY_MS,
};

use super::process::{HolderProcess, ModelRecord, UnitTransfer};
use super::{
    CALLS, HOLDER, HolderBounds, HolderMutation, HolderState, PEER, POOL, SharedLedger, TTL_TICKS,
    UNITS, require,
};
use crate::bounds::ModelBounds;
use crate::protocol::{bootstrap_commands, parse};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderModelStep {
    Tick,
    Start,
    Process(ProcessStep),
    Commit(HolderRequest),
    Fault(LeaseFault),
    Unfence,
    DeclareGone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessStep {
    Grant(usize),
    /// This renewal is late if the call has ended.
    Renew(usize),
    CheckIn(usize),
    WriteRecord,
    BeginTransfer(UnitTransfer),
    SendTransfer,
    RequestLease,
    ReadView,
    ConfirmFence,
    Crash,
    StopAndKeep,
    StopAndSurrender,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseFault {
    Silence,
    Fence,
    PowerOff,
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum HolderRequest {
    /// A process is numbered by the restarts that are left.
    Open {
        process: u8,
        after: Epoch,
    },
    Transfer {
        epoch: Epoch,
        transfer: UnitTransfer,
    },
    Close {
        epoch: Epoch,
        used: u64,
    },
    Surrender {
        epoch: Epoch,
        used: u64,
    },
}

impl HolderState {
    pub(super) fn new(budget: HolderBounds, recorded_units: u64) -> Self {
        let placement = Placement {
            home: Some(HomeSetting::At(parse("east"))),
            autonomy_ms: Some(UNLIMITED_AUTONOMY_MS),
            ..Placement::default()
        };
        let mut commands = bootstrap_commands(&ModelBounds {
            production_units: [UNITS, 0],
            ..ModelBounds::SILENCE
        });
        commands.push(Command::Place { set: parse("production"), after: 0, placement });
        commands
            .extend([HOLDER, PEER].map(|node| open_lease(node, budget.restarts, Epoch::default())));
        let mut ledger = Ledger::default();
        for command in &commands {
            ledger.apply(command);
        }
        let epoch = ledger.view(HOLDER).newest_epoch;
        let units = Units::new(UNITS).unwrap_or_default();
        ledger.apply(&Command::Allocate { node: HOLDER, epoch, pool: POOL, units });
        Self {
            allocation: ledger.view(HOLDER).allocations[0].allocation,
            ledger: SharedLedger(Arc::new(ledger)),
            frozen_ticks: 0,
            disk: ModelRecord { units: recorded_units, ..ModelRecord::default() },
            process: Some(HolderProcess::first(epoch, UNITS)),
            calls: [None; CALLS],
            has_moved: [false; CALLS],
            in_flight: BTreeSet::new(),
            budget,
        }
    }

    pub(super) fn add_steps(&self, steps: &mut Vec<HolderModelStep>) {
        let of_calls = (0..CALLS).flat_map(|call| {
            [
                ProcessStep::Grant(call),
                ProcessStep::Renew(call),
                ProcessStep::CheckIn(call),
                ProcessStep::BeginTransfer(UnitTransfer::HandOver(call)),
            ]
        });
        let others = [
            ProcessStep::WriteRecord,
            ProcessStep::BeginTransfer(UnitTransfer::Return),
            ProcessStep::SendTransfer,
            ProcessStep::RequestLease,
            ProcessStep::ReadView,
            ProcessStep::ConfirmFence,
            ProcessStep::Crash,
            ProcessStep::StopAndKeep,
            ProcessStep::StopAndSurrender,
        ];
        if self.process.is_some() {
            steps.extend(of_calls.chain(others).map(HolderModelStep::Process));
        } else {
            steps.extend([HolderModelStep::Start, HolderModelStep::DeclareGone]);
        }
        let faults =
            [LeaseFault::Silence, LeaseFault::Fence, LeaseFault::PowerOff, LeaseFault::Remove];
        steps.extend(faults.map(HolderModelStep::Fault));
        steps.extend([HolderModelStep::Tick, HolderModelStep::Unfence]);
        steps.extend(self.in_flight.iter().copied().map(HolderModelStep::Commit));
    }

    pub(super) fn perform(
        &mut self,
        step: HolderModelStep,
        mutation: Option<HolderMutation>,
    ) -> Option<()> {
        match step {
            HolderModelStep::Tick => self.tick(),
            HolderModelStep::Start => {
                spend(&mut self.budget.restarts)?;
                self.process = Some(HolderProcess::resume(self.disk, mutation));
            }
            HolderModelStep::Process(step) => self.run_process(step, mutation)?,
            HolderModelStep::Commit(request) => self.commit(request, mutation),
            HolderModelStep::Fault(fault) => self.inject(fault, mutation)?,
            HolderModelStep::Unfence => {
                self.ledger.0.node(HOLDER)?.fence.as_ref()?;
                self.apply(&Command::Unfence { node: HOLDER });
            }
            HolderModelStep::DeclareGone => {
                require(self.is_excluded())?;
                self.budget.restarts = 0;
                self.apply(&Command::Holder { node: HOLDER, step: HolderStep::DeclareGone });
            }
        }
        Some(())
    }

    /// Whether the holder is fenced or removed.
    pub(super) fn is_excluded(&self) -> bool {
        self.ledger.0.node(HOLDER).is_some_and(|member| member.removed || member.fence.is_some())
    }

    fn run_process(&mut self, step: ProcessStep, mutation: Option<HolderMutation>) -> Option<()> {
        let mut process = self.process.take()?;
        match step {
            ProcessStep::Grant(call) => {
                // The calls are alike, so they begin in order.
                require(self.calls.iter().position(Option::is_none) == Some(call))?;
                process.grant(call)?;
                self.calls[call] = Some(TTL_TICKS);
            }
            ProcessStep::Renew(call) => {
                process.renew(call, mutation)?;
                if self.calls[call]? > 0 || self.has_moved[call] {
                    self.calls[call] = Some(TTL_TICKS);
                }
            }
            ProcessStep::CheckIn(call) => {
                *self.calls[call].as_mut()? = 0;
                process.check_in(call);
            }
            ProcessStep::WriteRecord => {
                self.disk = process.record();
                process.is_record_behind = false;
            }
            ProcessStep::BeginTransfer(transfer) => {
                spend(&mut self.budget.transfers)?;
                process.begin_transfer(transfer, mutation)?;
            }
            ProcessStep::SendTransfer => {
                let may_skip_write =
                    self.disk.units == 0 || mutation == Some(HolderMutation::TransferBeforeWrite);
                require(may_skip_write || self.disk == process.record())?;
                let transfer = process.unsent.take()?;
                self.in_flight.insert(HolderRequest::Transfer { epoch: process.epoch?, transfer });
            }
            ProcessStep::RequestLease => {
                require(process.epoch.is_none())?;
                spend(&mut self.budget.opens)?;
                let after = self.lease().epoch;
                self.in_flight.insert(HolderRequest::Open { process: self.budget.restarts, after });
            }
            ProcessStep::ReadView => self.read_view(&mut process, mutation),
            ProcessStep::ConfirmFence => {
                require(self.is_excluded() && process.epoch.is_none() && process.units == 0)?;
                require(
                    self.disk.units == 0 || mutation == Some(HolderMutation::SurrenderBeforeWrite),
                )?;
                self.in_flight
                    .insert(HolderRequest::Surrender { epoch: self.lease().epoch, used: 0 });
            }
            ProcessStep::Crash => return Some(()),
            ProcessStep::StopAndKeep => {
                self.disk = process.final_record();
                let used = process.in_use();
                self.in_flight
                    .extend(process.epoch.map(|epoch| HolderRequest::Close { epoch, used }));
                return Some(());
            }
            ProcessStep::StopAndSurrender => {
                self.disk = ModelRecord::default();
                let used = process.used_at_surrender()?;
                self.in_flight.insert(HolderRequest::Surrender { epoch: process.epoch?, used });
                return Some(());
            }
        }
        self.process = Some(process);
        Some(())
    }

    fn read_view(&self, process: &mut HolderProcess, mutation: Option<HolderMutation>) {
        let lease = self.lease();
        let is_own = lease.live && lease.process == process_id(self.budget.restarts);
        if self.is_excluded() || (process.epoch.is_some() && !is_own) {
            process.drop_units();
        } else if process.epoch.is_none() && is_own {
            let live = self.held().filter(|held| held.state == AllocationState::Live);
            process.inherit(
                lease.epoch,
                live.map_or(0, |held| held.units.get()),
                self.has_moved,
                mutation,
            );
        }
    }

    fn commit(&mut self, request: HolderRequest, mutation: Option<HolderMutation>) {
        self.in_flight.remove(&request);
        match request {
            HolderRequest::Open { process, after } => {
                if mutation == Some(HolderMutation::OpenLeaseFrees) {
                    self.surrender(after, UNITS);
                }
                self.apply(&open_lease(HOLDER, process, after));
            }
            HolderRequest::Transfer { epoch, transfer } => self.commit_transfer(epoch, transfer),
            HolderRequest::Close { epoch, used } => {
                self.apply(&Command::CloseLease { node: HOLDER, epoch, used: self.lines(used) })
            }
            HolderRequest::Surrender { epoch, used } => self.surrender(epoch, used),
        }
    }

    fn commit_transfer(&mut self, epoch: Epoch, transfer: UnitTransfer) {
        let action = match transfer {
            UnitTransfer::Return => {
                AllocationAction::Return { allocation: self.allocation, units: Units::ONE }
            }
            UnitTransfer::HandOver(call) => AllocationAction::HandOver {
                checkout: CheckoutId((call as u128).to_be_bytes()),
                to: PEER,
                lines: self.lines(1),
                tag: CallTag::default(),
            },
        };
        let units_before = self.held_units();
        let operation = self.lease().operation + 1;
        self.apply(&Command::Operate { node: HOLDER, epoch, operation, actions: vec![action] });
        if let UnitTransfer::HandOver(call) = transfer
            && self.held_units() < units_before
        {
            self.has_moved[call] = true;
            self.calls[call] = Some(0);
        }
    }

    fn inject(&mut self, fault: LeaseFault, mutation: Option<HolderMutation>) -> Option<()> {
        spend(&mut self.budget.lease_faults)?;
        let node = HOLDER;
        let LeaseRecord { epoch, seq, .. } = *self.lease();
        let (command, freeing_mutation) = match fault {
            LeaseFault::Silence => (
                Command::Freeze { node, epoch, seq, silent_ms: UNLIMITED_AUTONOMY_MS - 1 },
                Some(HolderMutation::SilenceFrees),
            ),
            LeaseFault::Fence => (Command::Fence { node, epoch, powered_off: false }, None),
            LeaseFault::PowerOff => {
                require(self.process.is_none())?;
                (
                    Command::Fence { node, epoch, powered_off: true },
                    Some(HolderMutation::PoweredOffFrees),
                )
            }
            LeaseFault::Remove => (Command::Remove { node }, Some(HolderMutation::RemovalFrees)),
        };
        self.apply(&command);
        if mutation.is_some() && mutation == freeing_mutation {
            self.surrender(epoch, UNITS);
        }
        Some(())
    }

    fn tick(&mut self) {
        self.calls.iter_mut().flatten().for_each(|ticks| *ticks = ticks.saturating_sub(1));
        if let Some(process) = &mut self.process {
            process.tick();
        }
        if self.held().is_some_and(|held| held.state == AllocationState::Frozen(FrozenLease::Ended))
        {
            self.frozen_ticks += 1;
            if self.frozen_ticks == TTL_TICKS {
                self.apply(&Command::Unfreeze { allocations: vec![self.allocation] });
            }
        }
    }

    /// Mutations of the ledger also use this, to free the units without the holder's consent.
    fn surrender(&mut self, epoch: Epoch, used: u64) {
        let step = HolderStep::Surrender { epoch, used: self.lines(used) };
        self.apply(&Command::Holder { node: HOLDER, step });
    }

    /// After each command, the leader tries at once to confirm the end of the lease.
    fn apply(&mut self, command: &Command) {
        let ledger = Arc::make_mut(&mut self.ledger.0);
        ledger.apply(command);
        ledger.apply(&Command::ConfirmLeaseEnd { allocations: vec![self.allocation] });
        assert_eq!(ledger.check_invariants(), Ok(()), "after {command:?}");
    }

    fn lines(&self, units: u64) -> Vec<AllocationLine> {
        vec![AllocationLine {
            allocation: self.allocation,
            units: Units::new(units).unwrap_or_default(),
        }]
    }

    fn lease(&self) -> &LeaseRecord {
        let lease = self.ledger.0.node(HOLDER).and_then(|member| member.lease.as_ref());
        lease.expect("the ledger keeps a node's last lease")
    }
}

/// Takes the lease over without a proof that its process has ended, as after a reboot.
fn open_lease(node: NodeId, process: u8, after: Epoch) -> Command {
    Command::OpenLease {
        node,
        process: process_id(process),
        after,
        dead_processes: Vec::new(),
        takeover_seq: Some(0),
    }
}

fn process_id(number: u8) -> ProcessId {
    ProcessId([number + 1; 16])
}

fn spend(budget: &mut u8) -> Option<()> {
    *budget = budget.checked_sub(1)?;
    Some(())
}
