//! The trace of a simulated run: one line for each notable event, with its true time.
//! `leasehold-sim --seed N --trace` prints it, so that a developer can debug a failing seed.

use leasehold_ledger::PoolSpec;
use leasehold_messages::GrantorReport;

use crate::world::SimWorld;

impl SimWorld {
    /// Adds a line to the trace. `line` is called only if this run is traced.
    pub(crate) fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.trace_lines {
            lines.push(format!("{:>12} µs  {}", self.cluster.now, line()));
        }
    }

    /// Adds where all units are, and which requests wait for some.
    pub(crate) fn trace_units(&mut self) {
        for (id, pool) in self.raft.ledger.pools().clone() {
            let PoolSpec { set, feature, entitled } = pool.spec;
            let reserve = pool.reserve;
            self.trace(|| {
                format!("pool {id} is {feature} of {set}: {reserve} of {entitled} in reserve")
            });
        }
        for process in self.running_processes().collect::<Vec<_>>() {
            let report = self.processes[process].grantor.status().report;
            let GrantorReport { pools, held_back, waiting, .. } = report;
            self.trace(|| {
                format!(
                    "process {process}: {pools:?}, held back {held_back:?}, waiting {waiting:?}"
                )
            });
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
