//! Finds grants that their engine may never have got. If a node's answer is lost or late, the engine
//! sends the same request to another node. It then uses at most one checkout, but the other may remain
//! until it expires, and must not count as in use. The same holds for a renewal that moves a call, with
//! the id of its checkout as the key.

use std::collections::VecDeque;

use foldhash::{HashMap, HashSet};
use leasehold_ledger::id::{CheckoutId, NodeId};
use leasehold_messages::activity::{CallKey, GRANT_TIME_PRECISION_MS, SURPLUS_GRANT_MS};

/// This bounds the memory to about 7 MB. At 10,000 checkouts a second, it still covers a retry after 5 s.
const MAX_GRANTS_PER_GENERATION: usize = 50_000;

/// The grants of the last one or two lifetimes of a checkout, in two generations.
#[derive(Debug, Default)]
pub(crate) struct DoubleGrantDetector {
    current: GrantGeneration,
    previous: GrantGeneration,
    /// Double grants of which the engine may be about to return one.
    races: VecDeque<[LoggedGrant; 2]>,
}

#[derive(Debug, Default)]
struct GrantGeneration {
    began_ms: u64,
    grants: HashMap<CallKey, LoggedGrant>,
    /// Each checkout of a double grant, and the other one.
    twins: HashMap<CheckoutId, LoggedGrant>,
    /// Requests that began to wait at a node before any other had granted them.
    waiting: HashSet<(CallKey, NodeId)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoggedGrant {
    pub(crate) at_ms: u64,
    pub(crate) node: NodeId,
    pub(crate) checkout: CheckoutId,
}

impl DoubleGrantDetector {
    /// If another node has granted the request, too, returns both grants, the earlier one first.
    pub(crate) fn add(
        &mut self,
        request: CallKey,
        grant: LoggedGrant,
        checkout_hold_ms: u64,
    ) -> Option<[LoggedGrant; 2]> {
        let is_full = self.current.grants.len() >= MAX_GRANTS_PER_GENERATION;
        if is_full || self.current.began_ms + checkout_hold_ms < grant.at_ms {
            let next = GrantGeneration { began_ms: grant.at_ms, ..GrantGeneration::default() };
            self.previous = std::mem::replace(&mut self.current, next);
        }
        let other = self.current.grants.insert(request, grant);
        let other = other.or_else(|| self.previous.grants.get(&request).copied())?;
        if other.node == grant.node {
            return None;
        }
        self.current.twins.extend([(grant.checkout, other), (other.checkout, grant)]);
        Some(if other.at_ms <= grant.at_ms { [other, grant] } else { [grant, other] })
    }

    pub(crate) fn add_race(&mut self, both: [LoggedGrant; 2]) {
        self.races.push_back(both);
    }

    pub(crate) fn end_race(&mut self, returned: CheckoutId) {
        self.races.retain(|both| both.iter().all(|grant| grant.checkout != returned));
    }

    /// A double grant of which the engine has returned neither in time.
    pub(crate) fn take_overdue_race(&mut self, now_ms: u64) -> Option<[LoggedGrant; 2]> {
        self.races.pop_front_if(|[_, later]| later.at_ms + SURPLUS_GRANT_MS < now_ms)
    }

    pub(crate) fn add_waiting(&mut self, request: CallKey, node: NodeId) {
        if self.current.waiting.len() < MAX_GRANTS_PER_GENERATION {
            self.current.waiting.insert((request, node));
        }
    }

    /// A denial ends the wait, so a further one answers a new request.
    pub(crate) fn end_waiting(&mut self, request: CallKey, node: NodeId) {
        for generation in [&mut self.current, &mut self.previous] {
            generation.waiting.remove(&(request, node));
        }
    }

    pub(crate) fn has_waited(&self, request: CallKey, node: NodeId) -> bool {
        [&self.current, &self.previous]
            .iter()
            .any(|generation| generation.waiting.contains(&(request, node)))
    }

    /// The grant of a request that the engine has still sent, or given up, at `at_ms`.
    pub(crate) fn unanswered_grant(&self, request: CallKey, at_ms: u64) -> Option<LoggedGrant> {
        let grant =
            self.current.grants.get(&request).or_else(|| self.previous.grants.get(&request));
        grant.copied().filter(|grant| grant.at_ms + GRANT_TIME_PRECISION_MS < at_ms)
    }

    /// The id under which `node` knows the call of this checkout.
    pub(crate) fn id_at(&self, node: NodeId, checkout: CheckoutId) -> CheckoutId {
        let twin = self.current.twins.get(&checkout).or_else(|| self.previous.twins.get(&checkout));
        twin.filter(|twin| twin.node == node).map_or(checkout, |twin| twin.checkout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::id::Epoch;

    #[test]
    fn two_grants_of_a_request_are_paired_across_generations_and_in_any_order() {
        let grant = |node, at_ms| LoggedGrant {
            at_ms,
            node: NodeId(node),
            checkout: CheckoutId::new(Epoch(node), at_ms),
        };
        let mut detector = DoubleGrantDetector::default();
        let [earlier, later] = [grant(1, 28), grant(2, 29)];
        assert_eq!(detector.add(CallKey(7), later, 30), None);
        assert_eq!(detector.add(CallKey(8), grant(2, 31), 30), None);
        assert_eq!(detector.add(CallKey(7), earlier, 30), Some([earlier, later]));
        assert_eq!(detector.id_at(later.node, earlier.checkout), later.checkout);
        assert_eq!(detector.id_at(NodeId(3), earlier.checkout), earlier.checkout);
    }
}
