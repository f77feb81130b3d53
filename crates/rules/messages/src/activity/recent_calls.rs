//! The last denied callers and lost calls, for operators. A node adds what it sees at once, and
//! replaces it when the leader's verdict arrives. All nodes get all verdicts, so a decided call
//! outlives the node that saw it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use leasehold_ledger::id::TenantId;

use super::{CallFailure, CallKey, CallOutcome, CallRecord};

/// How many calls of each kind of failure are stored. They take a few hundred kilobytes.
const MAX_CALLS: usize = 1_000;

#[derive(Debug, Default)]
pub struct RecentCalls(BTreeMap<CallFailure, CallQueue<MAX_CALLS>>);

/// A fair queue: when it is full, the longest *flow* loses its oldest call. So a dialer at its cap can't push
/// out the callers of other tenants.
#[derive(Debug, Default)]
pub struct CallQueue<const CAPACITY: usize> {
    flows: BTreeMap<Flow, VecDeque<CallKey>>,
    flows_by_length: BTreeSet<(usize, Flow)>,
    calls: BTreeMap<CallKey, Arc<CallRecord>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    is_harmless: bool,
    tenant: TenantId,
}

impl RecentCalls {
    /// Adds a failure that this node has seen. A retry of an undecided request updates its record.
    pub fn add_seen(&mut self, call: &Arc<CallRecord>) {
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

    pub fn add_verdict(&mut self, call: CallRecord) {
        self.0.entry(call.failure).or_default().insert(Arc::new(call));
    }

    pub fn get(&self, failure: CallFailure, key: CallKey) -> Option<&Arc<CallRecord>> {
        self.0.get(&failure)?.calls.get(&key)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<CallRecord>> {
        self.0.values().flat_map(CallQueue::iter)
    }
}

impl<const CAPACITY: usize> CallQueue<CAPACITY> {
    /// Replaces a call with the same key.
    pub fn insert(&mut self, call: Arc<CallRecord>) {
        let key = call.key;
        let flow = Flow { is_harmless: call.is_harmless(), tenant: call.tenant };
        if self.calls.insert(key, call).is_some() {
            return;
        }
        if self.calls.len() > CAPACITY
            && let Some(&(_, longest)) = self.flows_by_length.last()
            && let Some(oldest) = self.change_flow(longest, VecDeque::pop_front)
        {
            self.calls.remove(&oldest);
        }
        self.change_flow(flow, |keys| keys.push_back(key));
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<CallRecord>> {
        self.flows.values().flatten().filter_map(|key| self.calls.get(key))
    }

    fn change_flow<T>(
        &mut self,
        flow: Flow,
        change: impl FnOnce(&mut VecDeque<CallKey>) -> T,
    ) -> T {
        let keys = self.flows.entry(flow).or_default();
        self.flows_by_length.remove(&(keys.len(), flow));
        let result = change(keys);
        if keys.is_empty() {
            self.flows.remove(&flow);
        } else {
            self.flows_by_length.insert((keys.len(), flow));
        }
        result
    }
}
