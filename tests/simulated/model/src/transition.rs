//! Coverage counters for the model checker: how often each kind of transition was taken while it
//! explored all states.
//!
//! The steps of the model count their transitions here, and `runner` reports them under their
//! titles. A transition with a count of 0 fails the check, because the model proves nothing about
//! it.

use std::sync::atomic::{AtomicU64, Ordering};

/// Defines the enum `Transition`, and `TITLES` with the title of each variant at the same index.
macro_rules! transitions {
    ($($name:ident: $title:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Transition {
            $($name,)*
        }

        const TITLES: &[&str] = &[$($title,)*];
    };
}

transitions! {
    HeartbeatSent: "heartbeat sent",
    HeartbeatApplied: "heartbeat applied",
    HeartbeatAcknowledged: "heartbeat acknowledged",
    LeaseEnded: "lease ended",
    Isolated: "lease ended, except for units with an autonomy",
    Reconnected: "isolated node reconnected",
    LeaseEndedByNewLeader: "lease ended after the leader had changed",
    FreezeRefused: "freeze refused, a heartbeat came first",
    Unfrozen: "allocations unfrozen",
    LeaseEndConfirmed: "end of a possibly live lease confirmed",
    Fenced: "node fenced",
    LeaseOpened: "lease reopened in a new epoch",
    Drawn: "units drawn",
    Returned: "units returned",
    Granted: "grantor granted",
    GrantedIsolated: "grantor granted while it can't reach a leader",
    Renewed: "grantor renewed",
    CheckedIn: "checked in",
    Expired: "grantor expired a checkout",
    GrantReceived: "engine received its grant",
    RenewalReceived: "engine received its renewal",
    ReceiptPresented: "receipt presented at another node",
    Reclaimed: "checkout reclaimed",
    ReclaimedAgain: "checkout reclaimed from the node that had reclaimed it",
    LiveElsewhere: "reclaim of a checkout that is still live",
    ReclaimRefused: "reclaim refused",
    HandedOver: "checkout handed over",
    HandOverRefused: "hand-over refused",
    MoveAccepted: "grantor accepted a moved checkout",
    Substituted: "grantor substituted units",
    ForwardingRecordDropped: "forwarding record dropped",
    Superseded: "own units of a substituted checkout arrived",
    FrozenLate: "wait counted from before the freeze",
    LeaseClosed: "lease closed",
    CallListed: "call listed",
    FrozenUnitFreed: "check-in freed a frozen unit",
    FrozenUnitKept: "check-in freed no frozen unit",
    ProvenByRenewal: "claim proven by a renewal",
    ProvenByCheckin: "claim proven by a check-in",
    Released: "unit with a proven claim released",
    RenewedLate: "renewal arrived late",
    ReclaimedInError: "unit withheld that was reclaimed in error",
    Stopped: "node stopped",
    Crashed: "node killed",
    Restarted: "node restarted, predecessor known to be gone",
    RestartedUnproven: "node restarted, predecessor not known to be gone",
    Partitioned: "node cut off",
    Healed: "partition healed",
    LeaderChanged: "leader changed",
    LeaderElected: "leader elected while there was none",
}

/// The counts of all transitions. All threads of a check share them.
#[derive(Debug)]
pub(crate) struct TransitionCounts(Vec<AtomicU64>);

impl Default for TransitionCounts {
    fn default() -> Self {
        Self(TITLES.iter().map(|_| AtomicU64::new(0)).collect())
    }
}

impl TransitionCounts {
    pub(crate) fn count(&self, transition: Transition) {
        self.0[transition as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TITLES.iter().zip(&self.0).map(|(title, count)| (*title, count.load(Ordering::Relaxed)))
    }
}
