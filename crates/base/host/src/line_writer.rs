//! A non-blocking writer: a bounded queue of lines, and a thread that writes them to one output and
//! retries after errors. The server's log and the audit outputs use it, so that a full disk or a
//! stalled reader never blocks the code that logs.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::blocking::spawn_detached;
use crate::{DependencyHealth, lock_ignoring_poison};

/// The size of the queue: a few thousand lines. That is enough to outlast a restart of a log
/// service, and usually the cleanup of a full disk.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// The pause after a failed write. A new line ends the pause.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An output for lines. Its methods may block.
pub trait LineSink: Send + 'static {
    /// Checks the output before the first line is written.
    ///
    /// # Errors
    /// The output can't be used. The writer calls this again.
    fn check(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Writes one line.
    ///
    /// # Errors
    /// The line was not written, or only in part. The writer calls this again with the same line.
    fn write(&mut self, line: &[u8]) -> io::Result<()>;
}

/// Writes lines in order, and never makes its caller wait or fail. While the output fails or hangs,
/// lines wait in the queue. When the queue is full, new lines are dropped and counted.
#[derive(Debug)]
pub struct LineWriter(Arc<WriterState>);

/// What the callers and the writing thread share.
#[derive(Debug, Default)]
struct WriterState {
    queue: Mutex<PendingLines>,
    /// Signals each change of `queue`.
    changed: Condvar,
    health: DependencyHealth,
}

#[derive(Debug, Default)]
struct PendingLines {
    /// A line stays here until it is written.
    lines: VecDeque<Arc<[u8]>>,
    /// The total length of `lines`.
    bytes: usize,
    /// How many lines were ever dropped because the queue was full.
    dropped: u64,
    /// Set when the [`LineWriter`] is dropped.
    is_closed: bool,
}

impl LineWriter {
    /// Starts the thread that writes to `sink`.
    ///
    /// # Errors
    /// The OS can't start a thread.
    pub fn start(name: &'static str, sink: impl LineSink) -> io::Result<Self> {
        let shared = Arc::new(WriterState::default());
        let thread_state = Arc::clone(&shared);
        spawn_detached(name, move || thread_state.write_until_closed(name, sink))?;
        Ok(Self(shared))
    }

    /// Queues a line, or drops it if the queue is full.
    pub fn write(&self, line: &[u8]) {
        let mut queue = lock_ignoring_poison(&self.0.queue);
        if queue.bytes >= QUEUE_BYTES_MAX {
            queue.dropped += 1;
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line.into());
        self.0.changed.notify_all();
    }

    /// Blocks until all lines are written, or until `timeout`. Returns whether all are written.
    pub fn flush(&self, timeout: Duration) -> bool {
        let queue = lock_ignoring_poison(&self.0.queue);
        let has_lines = |queue: &mut PendingLines| !queue.lines.is_empty();
        let waited = self.0.changed.wait_timeout_while(queue, timeout, has_lines);
        let (queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.lines.is_empty()
    }

    /// How many lines were dropped because the queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        lock_ignoring_poison(&self.0.queue).dropped
    }

    #[must_use]
    pub fn health(&self) -> &DependencyHealth {
        &self.0.health
    }
}

impl Drop for LineWriter {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.0.queue).is_closed = true;
        self.0.changed.notify_all();
    }
}

impl WriterState {
    fn write_until_closed(&self, name: &str, mut sink: impl LineSink) {
        if !self.retry(|| sink.check()) {
            return;
        }
        let mut reported_drops = 0;
        while let Some(line) = self.next_line() {
            if !self.retry(|| sink.write(&line)) {
                return;
            }
            let mut queue = lock_ignoring_poison(&self.queue);
            queue.lines.pop_front();
            queue.bytes -= line.len();
            self.changed.notify_all();
            // Report dropped lines once the output has caught up.
            if queue.lines.is_empty() && queue.dropped > reported_drops {
                let lines = queue.dropped - reported_drops;
                reported_drops = queue.dropped;
                // Unlock first, because the warning may be written to this same queue.
                drop(queue);
                tracing::warn!(
                    output = name,
                    lines,
                    "an output took no lines, so some were dropped"
                );
            }
        }
    }

    /// Waits for a line. `None`: the writer was dropped, and all lines are written.
    fn next_line(&self) -> Option<Arc<[u8]>> {
        let is_idle = |queue: &mut PendingLines| queue.lines.is_empty() && !queue.is_closed;
        let queue = self.changed.wait_while(lock_ignoring_poison(&self.queue), is_idle);
        queue.unwrap_or_else(PoisonError::into_inner).lines.front().cloned()
    }

    /// Repeats `attempt` until it succeeds. Returns `false` if the writer was dropped before that.
    fn retry(&self, mut attempt: impl FnMut() -> io::Result<()>) -> bool {
        loop {
            let operation = self.health.start_operation();
            let result = attempt();
            self.health.record(&result);
            drop(operation);
            if result.is_ok() {
                return true;
            }
            let queue = lock_ignoring_poison(&self.queue);
            if queue.is_closed {
                return false;
            }
            drop(self.changed.wait_timeout(queue, RETRY_INTERVAL));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    /// Sends each line to the test, and then blocks until the test sends the result of the write.
    /// After the test has dropped its sender, all writes succeed.
    struct ScriptedSink(Sender<Vec<u8>>, Receiver<io::Result<()>>);

    impl LineSink for ScriptedSink {
        fn write(&mut self, line: &[u8]) -> io::Result<()> {
            let _ = self.0.send(line.to_vec());
            self.1.recv().unwrap_or(Ok(()))
        }
    }

    fn start() -> (LineWriter, Receiver<Vec<u8>>, Sender<io::Result<()>>) {
        let (attempt_sender, attempts) = channel();
        let (results, result_receiver) = channel();
        let sink = ScriptedSink(attempt_sender, result_receiver);
        (LineWriter::start("test", sink).unwrap(), attempts, results)
    }

    #[test]
    fn a_stalled_output_blocks_no_caller_and_lines_beyond_the_limit_are_counted() {
        let (writer, attempts, results) = start();
        for _ in 0..7 {
            writer.write(&vec![b'x'; QUEUE_BYTES_MAX / 4]);
        }
        assert_eq!(writer.dropped(), 3);
        assert!(!writer.flush(Duration::ZERO));
        drop(results);
        assert!(writer.flush(TEST_TIMEOUT));
        assert_eq!(attempts.try_iter().count(), 4);
    }

    #[test]
    fn a_line_that_failed_is_written_later_and_the_failure_shows_until_then() {
        let (writer, attempts, results) = start();
        writer.write(b"first");
        writer.write(b"second");
        results.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        assert_eq!(attempts.iter().take(2).collect::<Vec<_>>(), [b"first"; 2]);
        assert_eq!(writer.health().failure().as_deref(), Some("no storage space"));
        drop(results);
        assert!(writer.flush(TEST_TIMEOUT));
        assert_eq!(attempts.try_iter().collect::<Vec<_>>(), [b"second"]);
        assert_eq!((writer.health().failure(), writer.dropped()), (None, 0));
    }
}
