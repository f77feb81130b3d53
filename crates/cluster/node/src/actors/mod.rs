//! The actors of a node: tasks that own their state and receive requests through a mailbox.
//!
//! Three of them each drive a pure state machine from `crates/rules`. The state machine decides,
//! and the actor performs its effects, such as sending a message:
//!
//! * The [`grantor`] runs on every node, and grants license units to engines (the clients).
//! * The [`allocator`] works only on the leader, and allocates units and leases to the nodes.
//! * [`vendor_sync`] works only on the leader, and reports usage to the vendor.
//!
//! ```text
//!  engines ─▶ services ─▶ grantor ── open, heartbeat, operate ──▶ allocator ─▶ proposals
//!                          ▲  ▲                                       │            │
//!                          │  └─────────────── recall ────────────────┘            │
//!                          └── ledger views ── consensus ◀── one entry per commit ─┘
//! ```
//!
//! A grantor *opens* its node's lease, renews it by *heartbeats*, and sends *operate* requests to
//! take or return units. A *recall* asks a grantor to return idle units. The *ledger* is the Raft
//! state machine, and a *view* lists the units that it has allocated to one node.
//!
//! While an actor handles a message, it does not wait for another actor: the other actor's response
//! comes back as a message. The journal and the history are exceptions. They may wait for other
//! actors, because no actor waits for them. Grantor and allocator send requests to each other, so
//! the handles of both are created first ([`node_context`] holds them), and then their tasks.

pub mod allocator;
pub mod audit;
pub mod grantor;
pub mod history;
pub mod journal;
pub mod node_context;
pub mod proposals;
#[cfg(test)]
pub(crate) mod tests;
pub mod vendor_sync;

use leasehold_clock::Clock;
use leasehold_ledger::Replica;
use leasehold_ledger::time::{Moment, Now};

/// Reads the steady clock and the wall clock at the same moment.
pub fn now(clock: &Clock) -> Now {
    let (steady_ms, wall_ms) = clock.reading();
    Now { steady: Moment(steady_ms), wall_ms }
}

/// Converts `at`, a time on the node's steady clock, to an instant of tokio's clock. The two clocks
/// may run differently, which is harmless: a state machine that is woken too early has nothing to
/// do yet, and waits again.
pub(crate) fn wake_at(now: Now, at: Moment) -> tokio::time::Instant {
    tokio::time::Instant::now() + std::time::Duration::from_millis(at.since(now.steady).max(1))
}

/// The time of day that most nodes' clocks show, as Unix time. `None`: the cluster has none yet.
pub fn time_of_day_ms(replica: &Replica, now: Moment) -> Option<i64> {
    // The ledger's clock advances only when a log entry updates it, so add the time since then.
    let elapsed_ms =
        i64::try_from(now.since(replica.applied_times.clock_advanced_at())).unwrap_or(i64::MAX);
    let wall_ms = replica.ledger.wall_ms();
    (wall_ms != 0).then(|| wall_ms.saturating_add(elapsed_ms))
}
