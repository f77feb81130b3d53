//! The event log of one simulated run (a *history*): a line for each event, with its simulated time
//! in ms. A test compares two traces to check that the simulator is deterministic, and `--trace`
//! prints the lines for people who debug a seed.

use std::fmt::Arguments;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::Instant;

/// The trace of a history. Clones share its lines.
#[derive(Clone)]
pub(crate) struct HistoryTrace {
    inner: Arc<Mutex<TraceBuffer>>,
    started_at: Instant,
}

struct TraceBuffer {
    lines: Vec<String>,
    is_printed: bool,
}

impl HistoryTrace {
    pub(crate) fn new(is_printed: bool) -> Self {
        let inner = TraceBuffer { lines: Vec::new(), is_printed };
        Self { inner: Arc::new(Mutex::new(inner)), started_at: Instant::now() }
    }

    #[allow(clippy::print_stdout)] // The user has asked for the trace.
    pub(crate) fn record(&self, event: Arguments<'_>) {
        let line = format!("{:>9} {event}", self.started_at.elapsed().as_millis());
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if inner.is_printed {
            println!("{line}");
        }
        inner.lines.push(line);
    }

    /// How many lines contain this text.
    pub(crate) fn count(&self, text: &str) -> usize {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.lines.iter().filter(|line| line.contains(text)).count()
    }

    pub(crate) fn take_lines(&self) -> Vec<String> {
        std::mem::take(&mut self.inner.lock().unwrap_or_else(PoisonError::into_inner).lines)
    }
}
