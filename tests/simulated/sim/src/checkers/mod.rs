//! The checkers of `docs/reference/guarantees.md`. They know what engines asked for and were told, the
//! entitlement, and the injected faults. They use no rule or state of the grantor and the allocator,
//! so a wrong rule can't excuse itself.
//!
//! | file | contents |
//! |---|---|
//! | `double_grants` | guarantee 1: engines use no more than the entitlement |
//! | `lost_calls` | guarantee 2: the excuses for a lost call, and the verdict |
//! | `chances` | which nodes could have kept a call, and since when |
//! | `free_units` | units that engines' records show to be free |
//! | `calendar` | terms end and begin on time |
//! | `witnesses` | a witness begins no call, and has neither a share nor an autonomy |
//! | `core_callers` | guarantee 6 at a healthy core, while other faults stay |

mod calendar;
mod chances;
mod core_callers;
mod double_grants;
mod free_units;
mod lost_calls;
mod witnesses;

use std::collections::BTreeMap;

use leasehold_grantor::message::{GrantorEffect, GrantorResponse};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{CheckoutId, NodeId, PoolId, SetName};
use leasehold_machines::EngineRequest;
use leasehold_machines::clock::TrueTime;
use leasehold_messages::FeatureUnits;

use self::calendar::WallSteps;
use self::free_units::FreeUnits;
use crate::engine::EngineStage;
use crate::event::{MachineIndex, ProcessIndex};
use crate::world::SimWorld;

pub(crate) use lost_calls::{Excuse, FailedRenewal, LOST_CALL_PREFIX, LapseCause};

/// What the checkers have noted during a run.
#[derive(Debug, Default)]
pub(crate) struct CheckerNotes {
    /// What the engine of each granted checkout has asked for.
    requested: BTreeMap<CheckoutId, Vec<FeatureUnits>>,
    /// The most that any entitlement or placement has stated so far.
    most_units: BTreeMap<PoolId, u64>,
    longest_autonomy_ms: BTreeMap<SetName, u64>,
    /// When an entitlement, a contract's end or an operator last changed who may use which units.
    terms_changed_at: TrueTime,
    /// For each call: the last renewal that has arrived at each machine.
    arrivals: BTreeMap<CheckoutId, BTreeMap<MachineIndex, Arrival>>,
    /// When a renewal last arrived with a receipt of this node that no engine held any more.
    delayed_renewal_at: BTreeMap<NodeId, TrueTime>,
    free: FreeUnits,
    wall_steps: WallSteps,
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: TrueTime,
    /// When a renewal last arrived while this machine reached the receipt's node.
    could_fetch_at: Option<TrueTime>,
}

impl SimWorld {
    /// Call this after each committed command.
    pub(crate) fn note_terms(&mut self, command: &Command) {
        if !matches!(
            command,
            Command::InstallEntitlement { .. }
                | Command::Place { .. }
                | Command::SetDay { .. }
                | Command::SetMorning { .. }
                | Command::SetTimings { .. }
                | Command::Tenants(_)
                | Command::StandDown { .. }
                | Command::DrainSite { .. }
                | Command::ResumeSite { .. }
        ) {
            return;
        }
        let (ledger, notes) = (&self.raft.ledger, &mut self.notes);
        notes.terms_changed_at = self.cluster.now;
        notes.free.forget();
        for (id, pool) in ledger.pools() {
            let most = notes.most_units.entry(*id).or_default();
            *most = pool.spec.entitled.get().max(*most);
            if let Some(set) = ledger.sets().get(&pool.spec.set) {
                let longest = notes.longest_autonomy_ms.entry(pool.spec.set.clone()).or_default();
                *longest = set.autonomy_ms.max(*longest);
            }
        }
    }

    /// Call this when an engine's request arrives at a machine.
    pub(crate) fn note_request(&mut self, machine: MachineIndex, request: &EngineRequest) {
        let EngineRequest::Renew { receipt: bytes, .. } = request else { return };
        let Ok(receipt) = self.receipt_keys.open(bytes) else { return };
        let is_held = self.engines.iter().any(
            |engine| matches!(&engine.stage, EngineStage::Licensed(call) if call.receipt == *bytes),
        );
        if !is_held {
            self.notes.delayed_renewal_at.insert(receipt.node, self.now);
        }
        let issuer = self.machine_of(receipt.node);
        let can_fetch = issuer.is_some_and(|issuer| self.is_connected(machine, issuer));
        let arrivals = self.notes.arrivals.entry(receipt.checkout).or_default();
        let earlier = arrivals.get(&machine).and_then(|arrival| arrival.could_fetch_at);
        let could_fetch_at = can_fetch.then_some(self.cluster.now).or(earlier);
        arrivals.insert(machine, Arrival { at: self.cluster.now, could_fetch_at });
    }

    /// Whether a renewal has arrived at another machine, and so may have moved the call.
    pub(crate) fn was_renewed_elsewhere(
        &self,
        checkout: CheckoutId,
        machine: MachineIndex,
    ) -> bool {
        let arrivals = self.notes.arrivals.get(&checkout);
        arrivals.is_some_and(|asked| asked.keys().any(|other| *other != machine))
    }

    /// Call this when a node decides an answer, even if the network then loses it.
    pub(crate) fn note_answer(&mut self, process: ProcessIndex, effect: &GrantorEffect) {
        let GrantorEffect::Answer { ticket, answer } = effect else { return };
        let (GrantorResponse::Granted { receipt, .. }
        | GrantorResponse::Renewed { receipt: Some(receipt), .. }) = answer
        else {
            return;
        };
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        // The first receipt of a checkout answers the request for it.
        let request = &self.observed[process].requests[ticket];
        let is_first = !self.notes.requested.contains_key(&receipt.checkout);
        self.notes.requested.entry(receipt.checkout).or_insert_with(|| request.lines.clone());
        self.check_receipt_covers_call(&receipt);
        let machine = self.processes[process].machine;
        self.check_issuer(machine, is_first);
        if is_first {
            self.check_terms(process, &receipt);
        }
        self.note_taken_units(machine, &receipt, is_first);
    }

    /// Call this when a fault hits a machine, which may take free units with it.
    pub(crate) fn note_fault(&mut self) {
        self.notes.free.forget();
    }
}
