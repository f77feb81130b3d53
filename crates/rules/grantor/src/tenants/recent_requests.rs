//! The kinds of checkouts that engines have asked for lately, with the tenants that they named. A dry run
//! compares them with a new policy. They are only in memory, because a name may be personal data.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_ledger::id::ClientId;
use leasehold_ledger::time::Moment;
use leasehold_messages::RequestKind;
use leasehold_messages::activity::HEALTH_WINDOW_S;
use serde::{Deserialize, Serialize};

use crate::Grantor;
use crate::message::CheckoutItem;

/// A week includes the tenants that call only on some days.
const MAX_AGE_MS: u64 = 7 * 86_400_000;
/// At this number, the older half is forgotten. A kind takes about 300 bytes.
const MAX_KINDS: usize = 8_192;
/// How many undeclared tenants a heartbeat names.
const MAX_UNDECLARED: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentRequest {
    pub kind: Arc<RequestKind>,
    /// The time since the last such request.
    pub age_ms: u64,
}

/// Each kind has the time of its last request.
#[derive(Debug, Default)]
pub(crate) struct RecentRequests {
    /// By the client and the hash of the request.
    kinds: BTreeMap<(ClientId, u32), (Arc<RequestKind>, Moment)>,
    /// The last kinds that named an undeclared tenant, the newest first.
    undeclared: Vec<(Arc<RequestKind>, Moment)>,
}

impl Grantor {
    #[must_use]
    pub fn recent_requests(&self, now: Moment) -> Vec<RecentRequest> {
        let kinds = self.tenants.recent_requests.kinds.values();
        let requests = kinds
            .map(|(kind, at)| RecentRequest { kind: Arc::clone(kind), age_ms: now.since(*at) });
        requests.filter(|request| request.age_ms <= MAX_AGE_MS).collect()
    }

    pub(crate) fn remember_request(&mut self, now: Moment, item: &CheckoutItem, content_hash: u32) {
        self.tenants.recent_requests.make_room();
        let RecentRequests { kinds, undeclared } = &mut self.tenants.recent_requests;
        let (kind, seen_at) = kinds.entry((item.client, content_hash)).or_insert_with(|| {
            let kind = RequestKind {
                client: item.client,
                client_name: self
                    .observed
                    .engines
                    .get(item.engine)
                    .map(|engine| engine.name.clone())
                    .unwrap_or_default(),
                tenant: item.tenant.clone(),
                lines: item.lines.clone(),
            };
            (Arc::new(kind), now)
        });
        *seen_at = now;
        if self.catalog.policy().is_undeclared(kind.tenant.as_ref()) {
            undeclared.retain(|(other, _)| other.tenant != kind.tenant);
            undeclared.insert(0, (Arc::clone(kind), now));
            undeclared.truncate(MAX_UNDECLARED);
        }
    }
}

impl RecentRequests {
    /// Requests of the last minutes that named an undeclared tenant.
    pub(super) fn undeclared(&self) -> Vec<Arc<RequestKind>> {
        self.undeclared.iter().map(|(kind, _)| Arc::clone(kind)).collect()
    }

    pub(crate) fn expire_undeclared(&mut self, now: Moment) {
        self.undeclared.retain(|(_, at)| now.since(*at) <= HEALTH_WINDOW_S * 1_000);
    }

    fn make_room(&mut self) {
        if self.kinds.len() >= MAX_KINDS {
            let mut times: Vec<Moment> = self.kinds.values().map(|(_, at)| *at).collect();
            let (_, median, _) = times.select_nth_unstable(MAX_KINDS / 2);
            self.kinds.retain(|_, (_, at)| at > median);
        }
    }
}
