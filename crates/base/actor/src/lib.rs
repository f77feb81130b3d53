//! A small actor kernel on tokio: bounded mailboxes, supervision, ordered shutdown.
//!
//! An actor is a task that takes requests out of a bounded queue. The task owns the receiving end
//! of the queue, the [`Inbox`]. The other tasks use a handle: a type with async methods around the
//! sending end, the [`Mailbox`]. The kernel decides nothing about what actors do.
//!
//! In the diagram, `X` stands for the name of an actor:
//!
//! ```text
//!  XHandle ── ask / try_send ──▶ Mailbox ══▶ Inbox ──▶ XTask::run(stop)
//!                                                        ▲ supervised, by name, in a ShutdownStage
//!                            ActorSystem::run ───────────┘ first failure or signal: stop stages
//! ```
//!
//! * No queue grows without limit: a full mailbox rejects requests at once.
//! * An *ask* is a request that waits for a response. Every ask ends: with the response, or with
//!   `Overloaded`, `Stopped` or `TimedOut`.
//! * If an actor of [`ShutdownStage::spawn`] fails, the process stops, one stage after another.
//! * An actor of [`ShutdownStage::spawn_restartable`] is called an edge actor. If it fails, it is
//!   restarted with exponential backoff. For example, a failure of the actor that syncs with the
//!   vendor must never stop licensing.
//! * An actor may keep its state in a [`CombiningLock`]. Then a caller that finds the lock free
//!   does the work on its own thread.
//! * There is no registry and no global state, so several systems can run in one process.
//!
//! A mailbox sends its metrics to the recorder that is installed when the mailbox is made. So
//! install the recorder first.

mod combining_lock;
mod mailbox;
mod system;
mod thread;

pub use combining_lock::{CallerPanicked, CombiningLock, CombiningLockOwner};
pub use mailbox::{AskError, Inbox, Mailbox, ReplyTo, mailbox};
pub use system::{
    ActorFailure, ActorState, ActorSystem, Backoff, BoxError, ShutdownStage, SupervisedActor,
};
pub use thread::{run_on_dedicated_pool, run_on_dedicated_thread};
/// Each actor gets a token, which is cancelled when the actor has to stop.
pub use tokio_util::sync::CancellationToken;

/// Describes the kernel's metrics to the recorder that is installed.
pub fn describe_metrics() {
    metrics::describe_gauge!(
        "leasehold_actor_mailbox_depth",
        "Requests that wait in an actor's mailbox."
    );
    metrics::describe_histogram!(
        "leasehold_actor_wait_duration_seconds",
        "Time that requests waited in an actor's mailbox; one in 64 is measured."
    );
    metrics::describe_histogram!(
        "leasehold_actor_handle_duration_seconds",
        "Time that an actor took to handle a request; one in 64 is measured."
    );
    metrics::describe_counter!(
        "leasehold_actor_restarts_total",
        "Edge actors that failed and were started again."
    );
}
