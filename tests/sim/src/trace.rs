//! The trace of a run: a line for each event, for people who debug a seed.

use crate::world::SimWorld;

impl SimWorld {
    pub(crate) fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.trace_lines {
            lines.push(format!("{:>12} µs  {}", self.now, line()));
        }
    }
}

/// The debug text of a value in one line, without the bytes of receipts and envelopes.
pub(crate) fn debug_line(what: &impl std::fmt::Debug) -> String {
    let mut text = format!("{what:?}");
    for name in ["receipt: [", "receipt: Some([", "envelope: ["] {
        while let Some(at) = text.find(name) {
            let from = at + name.len();
            let to = text[from..].find(']').map_or(text.len(), |length| from + length + 1);
            text.replace_range(from - 1..to, "..");
        }
    }
    text
}
