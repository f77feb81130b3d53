//! Non-blocking logging to standard error, for servers. `tracing` writes into the queue of a
//! [`LineWriter`], and a background thread empties it. So logging never blocks and never fails.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use crate::{DependencyHealth, LineSink, LineWriter};

/// How long an exiting process waits for its last lines. A healthy reader needs milliseconds.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The writer for `tracing_subscriber`, which writes each line in one call; cheap to clone.
#[derive(Clone, Debug)]
pub struct LogQueue(Arc<LineWriter>);

/// Calls [`LogQueue::drain`] when it is dropped, including during a panic.
#[derive(Debug)]
#[must_use]
pub struct DrainGuard(LogQueue);

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.0.drain();
    }
}

impl LogQueue {
    /// Starts the log's thread, and installs a panic hook that logs through `tracing`.
    ///
    /// Rust's default hook writes directly to standard error. If that is a full pipe whose reader
    /// has stalled, the write blocks. The panicking task would then hang instead of failing.
    ///
    /// # Errors
    /// The OS can't start a thread.
    pub fn start() -> io::Result<Self> {
        let writer = LineWriter::start("log", StreamSink { stream: io::stderr(), written: 0 })?;
        std::panic::set_hook(Box::new(|panic| {
            let backtrace = Backtrace::capture();
            let is_captured = backtrace.status() == BacktraceStatus::Captured;
            let backtrace = is_captured.then(|| tracing::field::display(backtrace));
            tracing::error!(thread = std::thread::current().name(), backtrace, "{panic}");
        }));
        Ok(Self(Arc::new(writer)))
    }

    /// Blocks until the lines so far are written, but for a second at most. Call this before the
    /// process ends.
    pub fn drain(&self) {
        self.0.flush(FLUSH_TIMEOUT);
    }

    pub fn drain_on_drop(&self) -> DrainGuard {
        DrainGuard(self.clone())
    }

    #[must_use]
    pub fn health(&self) -> &DependencyHealth {
        self.0.health()
    }

    /// Updates the counter of dropped lines.
    pub fn publish_metrics(&self) {
        metrics::describe_counter!(
            "leasehold_log_lines_dropped_total",
            "Log lines that were lost, because standard error took none for too long."
        );
        metrics::counter!("leasehold_log_lines_dropped_total").absolute(self.0.dropped());
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes lines to a byte stream, which may accept only a part of a line.
struct StreamSink<W> {
    stream: W,
    /// How much of the current line the stream has taken. A retry continues there.
    written: usize,
}

impl<W: Write + Send + 'static> LineSink for StreamSink<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        while self.written < line.len() {
            match self.stream.write(&line[self.written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => self.written += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.written = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn a_line_that_a_full_disk_cut_is_completed_when_there_is_room() {
        let mut sink = StreamSink { stream: Cursor::new([0; 6]), written: 0 };
        assert!(sink.write(b"0123456789\n").is_err());
        sink.stream.set_position(0);
        sink.write(b"0123456789\n").unwrap();
        assert!(sink.stream.get_ref().starts_with(b"6789\n"));
    }
}
