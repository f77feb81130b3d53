//! The supervisor's messages. A thread writes them, because a stalled reader of standard error must not
//! delay the end of an evicted job.

use std::io::{self, Write};
use std::sync::OnceLock;

use leasehold_help::script::{Code, message_line};
use leasehold_host::{DrainGuard, LogQueue};

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// From here on, a panic aborts the process, so that the launcher kills the job.
pub(super) fn start() -> io::Result<DrainGuard> {
    let queue = LogQueue::start()?;
    let queue = QUEUE.get_or_init(|| queue);
    std::panic::set_hook(Box::new(|panic| {
        queue_notice(&panic.to_string());
        queue.drain();
        std::process::abort();
    }));
    Ok(queue.drain_on_drop())
}

pub(super) fn queue_notice(message: &str) {
    if let Some(mut queue) = QUEUE.get().cloned() {
        let _ = queue.write_all(message_line(Code::Note, message).as_bytes());
    }
}
