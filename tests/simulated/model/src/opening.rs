//! Fixed first steps of a check. Some dangers begin only after many events, whose other orders would
//! multiply the states. The checker explores everything that can follow the opening.

use stateright::Model;

use crate::protocol::{LeaseModel, ModelStep};
use crate::state::{CheckinAttempt, LateRequest, ModelState, PRODUCTION};

/// How the first call leaves the first node. That node then grants the same unit to the second call,
/// crashes and restarts, so the receipts of both calls name one frozen unit. These events count toward
/// the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelOpening {
    /// The call checks in, and its retry is still in flight.
    CheckedIn,
    /// The call continues on a substitute at the second node, and expires at the first.
    Substituted,
}

impl LeaseModel {
    pub(crate) fn play_opening(&self, state: &mut ModelState, opening: ModelOpening) {
        self.play(state, ModelStep::Grant(0, 0, PRODUCTION));
        let receipt = state.actors.engines[0].receipt().expect("the grant was delivered");
        let steps = match opening {
            ModelOpening::CheckedIn => vec![
                ModelStep::HangUp(0),
                ModelStep::Receive(0, LateRequest::Checkin(receipt, CheckinAttempt::First)),
            ],
            ModelOpening::Substituted => vec![
                ModelStep::Tick,
                ModelStep::Tick,
                ModelStep::PresentReceipt(1, 0),
                ModelStep::RequestReclaim(1, receipt.checkout),
                ModelStep::Substitute(1, receipt.checkout, PRODUCTION),
                ModelStep::Tick,
                ModelStep::SendHeartbeat(0),
                ModelStep::Tick,
            ],
        };
        for step in steps {
            self.play(state, step);
        }
        self.play(state, ModelStep::Grant(0, 1, PRODUCTION));
        self.play(state, ModelStep::Crash(0));
        self.play(state, ModelStep::Restart { node: 0, is_proven: true });
        self.play(state, ModelStep::SendHeartbeat(0));
    }

    /// Performs a step, and delivers the messages that follow from it.
    fn play(&self, state: &mut ModelState, step: ModelStep) {
        let mut enabled = Vec::new();
        self.actions(state, &mut enabled);
        assert!(enabled.contains(&step), "the opening's step {step:?} is not possible");
        self.perform(state, step);
        self.prune_state(state);
        if let Some(message) = state.actors.in_flight.first().cloned() {
            self.play(state, ModelStep::Deliver(message));
        }
    }
}
