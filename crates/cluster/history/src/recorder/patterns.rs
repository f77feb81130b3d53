//! Failures that are harmless alone, and an incident when they come together.
//!
//! | alone | together |
//! |---|---|
//! | the checkouts of one engine process expire: it has crashed | several processes fall silent: they can't reach the nodes |
//! | a caller asks for a feature that the cluster has never had: a typo | more callers do: a fleet lacks its license |
//!
//! Each window holds its calls back. Once it has enough, it releases them all, and then each further one.

use std::collections::{BTreeMap, VecDeque};

use leasehold_messages::activity::{CallKey, CallRecord, HEALTH_WINDOW_S};

/// The checkouts of a fleet that is cut off expire within a third of their lifetime, 10 s by default.
pub(super) const SILENCE_WINDOW_MS: u64 = 30_000;
/// So many silent processes are an incident. One fewer is enough if each had several calls.
const SILENT_PROCESSES: usize = 3;
/// A process may have more calls. They count only if they expire after the incident has begun.
const MAX_HELD_EXPIRIES: usize = 50_000;
/// A person may repeat a typo this often.
const MAX_TYPOS: usize = 3;

#[derive(Debug, Default)]
struct Window {
    held: VecDeque<(u64, CallRecord)>,
    incident_until_ms: u64,
}

impl Window {
    /// `is_incident`: the held calls are enough, with this one.
    fn add(&mut self, until_ms: u64, call: CallRecord, is_incident: bool) -> Vec<CallRecord> {
        self.held.push_back((until_ms, call));
        if !is_incident {
            return Vec::new();
        }
        self.incident_until_ms = until_ms;
        self.held.drain(..).map(|(_, call)| call).collect()
    }

    fn take_outdated(&mut self, now_ms: u64) -> Option<CallRecord> {
        self.held.pop_front_if(|(until_ms, _)| *until_ms < now_ms).map(|(_, call)| call)
    }
}

/// Expired checkouts whose engine process has fallen silent.
#[derive(Debug, Default)]
pub(super) struct SilentEngines {
    window: Window,
    held_by_process: BTreeMap<CallKey, usize>,
}

impl SilentEngines {
    /// Returns the calls that now count as lost.
    pub(super) fn add(&mut self, at_ms: u64, call: CallRecord) -> Vec<CallRecord> {
        let Some(process) = call.silent_process else { return Vec::new() };
        while let Some(outdated) = self.window.take_outdated(at_ms) {
            self.held_by_process.retain(|process, count| {
                *count -= usize::from(Some(*process) == outdated.silent_process);
                *count > 0
            });
        }
        let held = self.held_by_process.get(&process).copied().unwrap_or(0);
        if held >= MAX_HELD_EXPIRIES {
            return Vec::new();
        }
        self.held_by_process.insert(process, held + 1);
        let with_several = self.held_by_process.values().filter(|count| **count > 1).count();
        let is_incident = at_ms < self.window.incident_until_ms
            || self.held_by_process.len() >= SILENT_PROCESSES
            || with_several >= SILENT_PROCESSES - 1;
        if is_incident {
            self.held_by_process.clear();
        }
        self.window.add(at_ms + SILENCE_WINDOW_MS, call, is_incident)
    }

    pub(super) fn has_incident(&self, now_ms: u64) -> bool {
        now_ms < self.window.incident_until_ms
    }
}

/// Callers who have asked for a feature that the cluster has never had.
#[derive(Debug, Default)]
pub(super) struct Typos(Window);

impl Typos {
    /// Returns the callers that now count.
    pub(super) fn add(&mut self, at_ms: u64, call: CallRecord) -> Vec<CallRecord> {
        while self.0.take_outdated(at_ms).is_some() {}
        let is_incident = at_ms < self.0.incident_until_ms || self.0.held.len() >= MAX_TYPOS;
        self.0.add(at_ms + HEALTH_WINDOW_S * 1_000, call, is_incident)
    }
}
