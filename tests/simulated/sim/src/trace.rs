//! The trace of a simulated run: one line for each notable event, with its true time.
//! `leasehold-sim --seed N --trace` prints it, so that a developer can debug a failing seed.

use crate::world::SimWorld;

impl SimWorld {
    /// Adds a line to the trace. `line` is called only if this run is traced.
    pub(crate) fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.trace_lines {
            lines.push(format!("{:>12} µs  {}", self.now, line()));
        }
    }
}

/// The `Debug` text of a value in one line. The bytes of receipts and envelopes are replaced by
/// `..`.
pub(crate) fn debug_line(value: &impl std::fmt::Debug) -> String {
    let mut text = format!("{value:?}");
    for prefix in ["receipt: [", "receipt: Some([", "envelope: ["] {
        while let Some(field_start) = text.find(prefix) {
            let open_bracket = field_start + prefix.len() - 1;
            let close_offset = text[open_bracket..].find(']');
            let end = close_offset.map_or(text.len(), |offset| open_bracket + offset + 1);
            text.replace_range(open_bracket..end, "..");
        }
    }
    text
}
