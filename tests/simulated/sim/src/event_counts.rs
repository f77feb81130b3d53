//! Coverage counters: how often each kind of fault and each state transition occurred in a
//! simulation. If the simulator never reaches a state, it proves nothing about it. So `coverage`
//! compares these counts with the kinds that must occur.

use std::collections::BTreeMap;

/// A count for each kind of event, by name. A kind that never occurred has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EventCounts(BTreeMap<String, u64>);

impl EventCounts {
    pub(crate) fn count(&mut self, kind: &str) {
        self.add(kind, 1);
    }

    pub(crate) fn add(&mut self, kind: &str, times: u64) {
        if times == 0 {
            return;
        }
        match self.0.get_mut(kind) {
            Some(count) => *count += times,
            None => {
                self.0.insert(kind.to_owned(), times);
            }
        }
    }

    pub(crate) fn merge(&mut self, other: &EventCounts) {
        for (kind, times) in &other.0 {
            self.add(kind, *times);
        }
    }

    #[must_use]
    pub fn get(&self, kind: &str) -> u64 {
        self.0.get(kind).copied().unwrap_or(0)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(kind, times)| (kind.as_str(), *times))
    }
}
