//! The last denied callers and lost calls, for operators. A node adds what it sees at once, and
//! replaces it when the leader's verdict arrives. All nodes get all verdicts, so a decided call
//! outlives the node that saw it.

use std::cmp::max_by_key;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{CallFailure, CallKey, CallOutcome, CallRecord};

/// How many calls of each kind of failure are stored. They take a few hundred kilobytes.
const MAX_CALLS: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct RecentCalls(BTreeMap<CallFailure, CallQueue>);

#[derive(Debug, Default)]
struct CallQueue {
    order: VecDeque<CallKey>,
    /// Calls that the policy has failed. The longer of the two orders loses its oldest call, so a
    /// dialer at its cap can't push out the callers of all other tenants.
    intended_order: VecDeque<CallKey>,
    calls: BTreeMap<CallKey, Arc<CallRecord>>,
}

impl RecentCalls {
    /// Adds a failure that this node has seen. A retry of an undecided request updates its record.
    pub(crate) fn add_seen(&mut self, call: &Arc<CallRecord>) {
        let queue = self.0.entry(call.failure).or_default();
        match queue.calls.get_mut(&call.key) {
            Some(known) if known.outcome == CallOutcome::Undecided => {
                *known = Arc::new(CallRecord {
                    unix_ms: known.unix_ms,
                    denial_count: known.denial_count.saturating_add(call.denial_count),
                    ..CallRecord::clone(call)
                });
            }
            Some(_) => {}
            None => queue.insert(Arc::clone(call)),
        }
    }

    pub(crate) fn add_verdict(&mut self, call: CallRecord) {
        self.0.entry(call.failure).or_default().insert(Arc::new(call));
    }

    pub(crate) fn get(&self, failure: CallFailure, key: CallKey) -> Option<&Arc<CallRecord>> {
        self.0.get(&failure)?.calls.get(&key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<CallRecord>> {
        self.0.values().flat_map(|queue| {
            queue.order.iter().chain(&queue.intended_order).filter_map(|key| queue.calls.get(key))
        })
    }
}

impl CallQueue {
    fn insert(&mut self, call: Arc<CallRecord>) {
        let key = call.key;
        let order = if call.is_intended() { &mut self.intended_order } else { &mut self.order };
        if self.calls.insert(key, call).is_none() {
            order.push_back(key);
        }
        let longer = max_by_key(&mut self.order, &mut self.intended_order, |order| order.len());
        if self.calls.len() > MAX_CALLS
            && let Some(oldest) = longer.pop_front()
        {
            self.calls.remove(&oldest);
        }
    }
}
