//! A node may have granted a checkout whose answer never came. Without its receipt, the client can't check that in, and
//! the units would be missing for a whole lifetime. So it names the request when the node serves again.
//!
//! The node then ends the request's checkout, unless the session uses that very one, as it does if two addresses lead to
//! one node. There is one attempt, because the checkout expires anyway.

use std::collections::BTreeMap;

use leasehold_wire::v1;

use super::session::AskingStage;
use super::{CHECKIN_TIMEOUT_MS, CheckoutKey, ClientMachine, RpcId};
use crate::router::{NodeIndex, NodeState};

/// The checkouts that one node has not answered.
pub(super) type UnansweredCheckouts = BTreeMap<CheckoutKey, UnansweredCheckout>;

#[derive(Debug)]
pub(super) struct UnansweredCheckout {
    rpc: RpcId,
    noted_ms: u64,
    request_id: [u8; 16],
    /// What the session has got instead.
    kept_receipt: Vec<u8>,
}

impl ClientMachine {
    pub(super) fn note_unanswered(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        node: NodeIndex,
        rpc: RpcId,
    ) {
        let Some(&mut AskingStage { request_id, .. }) = self.asking_stage(key) else { return };
        let unanswered =
            UnansweredCheckout { rpc, noted_ms: now_ms, request_id, kept_receipt: Vec::new() };
        self.links[node].unanswered.insert(key, unanswered);
    }

    pub(super) fn note_kept_receipt(&mut self, key: CheckoutKey, receipt: &[u8]) {
        for unanswered in self.links.iter_mut().filter_map(|link| link.unanswered.get_mut(&key)) {
            receipt.clone_into(&mut unanswered.kept_receipt);
        }
    }

    /// A session that still asks may yet get the grant by a retry, so it has to wait.
    pub(super) fn check_in_unanswered(&mut self, now_ms: u64) {
        for node in 0..self.links.len() {
            if self.links[node].unanswered.is_empty() || self.router.state(node) != NodeState::Up {
                continue;
            }
            for (key, unanswered) in std::mem::take(&mut self.links[node].unanswered) {
                if self.asking_stage(key).is_some() || self.in_flight.contains_key(&unanswered.rpc)
                {
                    self.links[node].unanswered.insert(key, unanswered);
                } else if now_ms < unanswered.noted_ms + CHECKIN_TIMEOUT_MS {
                    let item = v1::CheckinItem {
                        unanswered_request_id: unanswered.request_id.to_vec().into(),
                        kept_receipt: unanswered.kept_receipt.into(),
                        ..Default::default()
                    };
                    // No session has this key, so the answer changes nothing.
                    let key = self.new_key();
                    self.queue_checkin_item(now_ms, key, node, item);
                }
            }
        }
    }
}
