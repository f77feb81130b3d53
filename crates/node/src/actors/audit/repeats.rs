//! Counts equal refusals, so that a client that tries again and again can't fill a disk.

use std::collections::BTreeMap;

use leasehold_proto::v1;
use tokio::time::{Duration, Instant};

/// The first refusal is written at once. Equal ones that follow within this time make one line.
pub(super) const WINDOW: Duration = Duration::from_secs(60);
/// How many different refusals are told apart at a time. All others count as equal. So there are at
/// most this many lines a minute, whatever clients do.
const KINDS_MAX: usize = 100;

/// What makes two refusals equal: the client's name and IP address, the request and the result.
type Kind = [String; 4];

#[derive(Debug, Default)]
pub(super) struct Repeats {
    kinds: BTreeMap<Kind, Repeated>,
}

#[derive(Debug)]
struct Repeated {
    due: Instant,
    /// The newest refusal, with the number of those that were not written.
    unwritten: Option<v1::AuditEntry>,
}

impl Repeats {
    /// Returns the entry if it is to be written now. Otherwise it is counted.
    pub(super) fn admit(&mut self, now: Instant, entry: v1::AuditEntry) -> Option<v1::AuditEntry> {
        if entry.result() == v1::AuditResult::Done {
            return Some(entry);
        }
        let kind = kind(&entry);
        let is_known = self.kinds.contains_key(&kind);
        let kind = if is_known || self.kinds.len() < KINDS_MAX { kind } else { Kind::default() };
        let Some(repeated) = self.kinds.get_mut(&kind) else {
            self.kinds.insert(kind, Repeated { due: now + WINDOW, unwritten: None });
            return Some(entry);
        };
        let times = repeated.unwritten.as_ref().map_or(0, |it| it.times).saturating_add(1);
        repeated.unwritten = Some(v1::AuditEntry { times, ..entry });
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.kinds.values().map(|repeated| repeated.due).min()
    }

    /// The entries whose minute is over. If there was another refusal, the next minute begins.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<v1::AuditEntry> {
        let mut due = Vec::new();
        self.kinds.retain(|_, repeated| {
            if repeated.due > now {
                return true;
            }
            repeated.due = now + WINDOW;
            let unwritten = repeated.unwritten.take();
            let is_repeated = unwritten.is_some();
            due.extend(unwritten);
            is_repeated
        });
        due
    }

    pub(super) fn take_all(&mut self) -> Vec<v1::AuditEntry> {
        std::mem::take(&mut self.kinds).into_values().filter_map(|it| it.unwritten).collect()
    }
}

fn kind(entry: &v1::AuditEntry) -> Kind {
    let host = entry.address.rsplit_once(':').map_or("", |(host, _)| host);
    let result = entry.result().as_str_name();
    [entry.who.clone(), host.to_owned(), entry.action.clone(), result.to_owned()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_different_clients_gets_more_than_a_hundred_lines_a_minute() {
        let mut repeats = Repeats::default();
        let now = Instant::now();
        let refused = |number: u32| v1::AuditEntry {
            who: number.to_string(),
            result: v1::AuditResult::Refused.into(),
            ..v1::AuditEntry::default()
        };
        let written = (0..10_000).filter_map(|it| repeats.admit(now, refused(it))).count();
        assert_eq!(written, KINDS_MAX + 1);
        let later: Vec<u32> = repeats.take_due(now + WINDOW).iter().map(|it| it.times).collect();
        assert_eq!(later, [10_000 - u32::try_from(written).unwrap()]);
    }
}
