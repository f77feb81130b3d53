//! Counts equal refusals and sign-ins, so that a client that tries again and again can't fill a disk.

use std::collections::BTreeMap;

use leasehold_proto::v1;
use tokio::time::{Duration, Instant};

/// The first refusal is written at once. Equal ones that follow within this time make one line.
pub(super) const DEDUP_WINDOW: Duration = Duration::from_secs(60);
/// How many different refusals are told apart at a time. All others count as equal. So there are at
/// most this many lines a minute, whatever clients do.
const MAX_KEYS: usize = 100;
/// The same for one client, so that it can't hide the attempts of others.
const MAX_KEYS_PER_CLIENT: usize = 10;

/// What makes two refusals equal: the client's name and IP address, and the request with its fields.
type DedupKey = (AuditClientKey, String);
type AuditClientKey = [String; 2];

#[derive(Debug, Default)]
pub(super) struct AuditDeduplicator {
    windows: BTreeMap<DedupKey, DedupWindow>,
}

#[derive(Debug)]
struct DedupWindow {
    ends_at: Instant,
    /// The newest refusal, with the number of those that were not written.
    suppressed: Option<v1::AuditEntry>,
}

impl AuditDeduplicator {
    /// Returns the entry if it is to be written now. Otherwise it is counted.
    pub(super) fn admit(&mut self, now: Instant, entry: v1::AuditEntry) -> Option<v1::AuditEntry> {
        // A request that has failed may have changed something. Even a viewer can sign in at any rate.
        let is_sign_in = ["SignIn", "SignOut"].contains(&entry.action.as_str());
        if entry.result() != v1::AuditResult::Refused && !is_sign_in {
            return Some(entry);
        }
        let kind = self.key_for(&entry);
        let Some(repeated) = self.windows.get_mut(&kind) else {
            self.windows
                .insert(kind, DedupWindow { ends_at: now + DEDUP_WINDOW, suppressed: None });
            return Some(entry);
        };
        let times = repeated.suppressed.as_ref().map_or(0, |it| it.times).saturating_add(1);
        repeated.suppressed = Some(v1::AuditEntry { times, ..entry });
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.windows.values().map(|repeated| repeated.ends_at).min()
    }

    /// The entries whose minute is over. If there was another refusal, the next minute begins.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<v1::AuditEntry> {
        let mut due = Vec::new();
        self.windows.retain(|_, repeated| {
            if repeated.ends_at > now {
                return true;
            }
            repeated.ends_at = now + DEDUP_WINDOW;
            let unwritten = repeated.suppressed.take();
            let is_repeated = unwritten.is_some();
            due.extend(unwritten);
            is_repeated
        });
        due
    }

    pub(super) fn take_all(&mut self) -> Vec<v1::AuditEntry> {
        std::mem::take(&mut self.windows).into_values().filter_map(|it| it.suppressed).collect()
    }

    fn key_for(&self, entry: &v1::AuditEntry) -> DedupKey {
        let host = entry.address.rsplit_once(':').map_or("", |(host, _)| host);
        let client = [entry.who.clone(), host.to_owned()];
        let parameters: BTreeMap<_, _> = entry.parameters.iter().collect();
        let of_client = self.windows.keys().filter(|(known, _)| *known == client).count();
        let mut kind = (client, format!("{} {parameters:?} {}", entry.action, entry.result));
        if of_client >= MAX_KEYS_PER_CLIENT && !self.windows.contains_key(&kind) {
            kind.1.clear();
        }
        let has_room = self.windows.len() < MAX_KEYS || self.windows.contains_key(&kind);
        if has_room { kind } else { DedupKey::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_ins_of_one_person_make_one_line_a_minute() {
        let (mut repeats, now) = (AuditDeduplicator::default(), Instant::now());
        let (action, result) = ("SignIn".to_owned(), v1::AuditResult::Done.into());
        let entry = v1::AuditEntry { action, result, ..v1::AuditEntry::default() };
        assert_eq!((0..100).filter_map(|_| repeats.admit(now, entry.clone())).count(), 1);
    }

    #[test]
    fn attempts_on_different_nodes_have_lines_of_their_own_but_one_client_has_only_a_few() {
        let (mut repeats, now) = (AuditDeduplicator::default(), Instant::now());
        let mut is_written = |node: usize, result: v1::AuditResult| {
            let parameters = [("node_id".to_owned(), node.to_string())].into();
            let entry = v1::AuditEntry { parameters, result: result.into(), ..Default::default() };
            repeats.admit(now, entry).is_some()
        };
        let refused = v1::AuditResult::Refused;
        assert_eq!([2, 3, 2].map(|node| is_written(node, refused)), [true, true, false]);
        assert_eq!((4..1_000).filter(|node| is_written(*node, refused)).count(), 9);
        assert_eq!([2, 2].map(|node| is_written(node, v1::AuditResult::Unknown)), [true, true]);
    }

    #[test]
    fn no_number_of_different_clients_gets_more_than_a_hundred_lines_a_minute() {
        let mut repeats = AuditDeduplicator::default();
        let now = Instant::now();
        let refused = |number: u32| v1::AuditEntry {
            who: number.to_string(),
            result: v1::AuditResult::Refused.into(),
            ..v1::AuditEntry::default()
        };
        let written = (0..10_000).filter_map(|it| repeats.admit(now, refused(it))).count();
        assert_eq!(written, MAX_KEYS + 1);
        let later: Vec<u32> =
            repeats.take_due(now + DEDUP_WINDOW).iter().map(|it| it.times).collect();
        assert_eq!(later, [10_000 - u32::try_from(written).unwrap()]);
    }
}
