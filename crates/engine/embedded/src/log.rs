//! A minimal `tracing` subscriber that forwards the SDK's log lines to the host program.
//!
//! The library prints nothing itself. One global subscriber formats each line, and pushes it to the
//! current thread's event queue. Each client has its own I/O thread and its own queue, so the lines
//! of several clients in one process stay apart.

use std::cell::OnceCell;
use std::fmt::{Debug, Write};
use std::sync::Arc;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::{EventQueue, Severity};

thread_local! {
    static QUEUE: OnceCell<Arc<EventQueue>> = const { OnceCell::new() };
}

/// Sends all later log lines of the current thread to `queue`.
pub(crate) fn redirect_to(queue: Arc<EventQueue>) {
    // Setting a subscriber for each thread would take a lock in `tracing`. If the process forked
    // while another thread held that lock, the child would deadlock. So the subscriber is global.
    // This does not affect the host program, because the library links its own copy of `tracing`.
    if !tracing::dispatcher::has_been_set() {
        let _ = tracing::subscriber::set_global_default(EventQueueSubscriber);
    }
    QUEUE.with(|cell| drop(cell.set(queue)));
}

struct EventQueueSubscriber;

impl Subscriber for EventQueueSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= Level::INFO
            && metadata.target().starts_with("leasehold")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut message = String::new();
        let mut fields = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name => write!(fields, " {name}={value:?}"),
            };
        });
        let level = match *event.metadata().level() {
            Level::ERROR => Severity::Error,
            Level::WARN => Severity::Warning,
            _ => Severity::Info,
        };
        // The line is dropped if this thread has no queue.
        let _ = QUEUE.try_with(|cell| cell.get().map(|queue| queue.log(level, message + &fields)));
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
