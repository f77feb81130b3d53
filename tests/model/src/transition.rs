//! Counts how often each transition occurred while the checker visited all states.

use std::sync::atomic::{AtomicU64, Ordering};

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
    HeartbeatSent: "beat sent",
    HeartbeatApplied: "beat applied",
    HeartbeatAcknowledged: "beat acknowledged",
    LeaseEnded: "lease ended",
    Isolated: "lease ended but for what was promised for longer",
    Reconnected: "node that was left alone is heard again",
    LeaseEndedByNewLeader: "lease ended after the leader had changed",
    FreezeRefused: "freeze refused, a beat came first",
    Unfrozen: "allotments thawed",
    Lapsed: "allotments lapsed",
    Fenced: "node fenced",
    LeaseOpened: "epoch opened anew",
    Drawn: "units drawn",
    Returned: "units returned",
    Granted: "desk granted",
    GrantedIsolated: "desk granted that nobody hears",
    Renewed: "desk renewed",
    CheckedIn: "checked in",
    Expired: "desk let expire",
    GrantReceived: "engine heard of its grant",
    RenewalReceived: "engine heard of its renewal",
    ReceiptPresented: "receipt shown at another node",
    Reclaimed: "checkout reclaimed",
    ReclaimedAgain: "checkout reclaimed from the node that had reclaimed it",
    LiveElsewhere: "reclaim while it lives",
    ReclaimRefused: "reclaim refused",
    HandedOver: "checkout handed over",
    HandOverRefused: "hand-over refused",
    MoveAccepted: "desk took in a moved checkout",
    Substituted: "desk covered",
    ForwardingRecordDropped: "moves forgotten",
    Superseded: "covered checkout arrived after all",
    Crashed: "node killed",
    Restarted: "node restarted, predecessor known to be gone",
    RestartedUnproven: "node restarted, predecessor not known to be gone",
    Partitioned: "node cut off",
    Healed: "node heard again",
    LeaderChanged: "leader changed",
    LeaderElected: "leader elected where none was",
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
