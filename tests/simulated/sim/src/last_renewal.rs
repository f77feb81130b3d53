//! "Renew, then check in" in the independent engine, by the rules of `licensing.proto`. After its
//! call has ended, the engine renews at node after node. If that brings a new receipt while the
//! license is valid, the check-in says so, and frees the units even if their node has crashed.

use leasehold_ledger::time::Moment;
use leasehold_machines::EngineRequest;
use leasehold_machines::clock::{MS, TrueTime};

use crate::engine::{EngineRpc, LicensedCall, NodeSlot, RpcKind};
use crate::event::{EngineIndex, SimEngineResponse, SimEvent};
use crate::world::SimWorld;

/// The attempts may last as long as a dead node's lease, so they need a pause.
const RETRY_DELAY: TrueTime = 250 * MS;

/// A call that has ended, and for which the engine has sent no check-in yet.
#[derive(Clone, Debug)]
pub(crate) struct EndedCall {
    receipt: Vec<u8>,
    node: NodeSlot,
    sent: Moment,
    valid_until: Moment,
}

impl SimWorld {
    pub(crate) fn start_last_renewal(&mut self, engine: EngineIndex, licensed: LicensedCall) {
        // The engine would check in what a late answer brings, and must not renew after that.
        self.engines[engine]
            .rpcs_in_flight
            .retain(|_, rpc| matches!(rpc.kind, RpcKind::Checkin { .. } | RpcKind::LastRenewal(_)));
        let LicensedCall { receipt, node, sent, valid_until, .. } = licensed;
        self.send_last_renewal(engine, EndedCall { receipt, node, sent, valid_until });
    }

    pub(crate) fn send_last_renewal(&mut self, engine: EngineIndex, call: EndedCall) {
        let moment = self.engine_moment(engine);
        // The final check expects that the checkouts of ended calls are not extended.
        if call.valid_until <= moment || self.is_healed {
            return self.check_in(engine, call.receipt, call.node);
        }
        let request = EngineRequest::LastRenewal {
            receipt: call.receipt.clone(),
            age_ms: moment.since(call.sent).max(1),
            uncounted_ms: 0,
        };
        self.send_engine_request(engine, call.node, RpcKind::LastRenewal(call), request);
    }

    pub(crate) fn on_last_renewal_response(
        &mut self,
        engine: EngineIndex,
        rpc: &EngineRpc,
        call: &EndedCall,
        response: SimEngineResponse,
    ) {
        match response {
            // The next attempt has taken over.
            _ if rpc.has_timed_out => {}
            SimEngineResponse::Renewed { receipt: Some(receipt), .. } => {
                self.event_counts.count("last renewal brought a new receipt");
                let is_unbroken = self.engine_moment(engine) < call.valid_until;
                self.send_checkin(engine, receipt, is_unbroken, call.node, 0);
            }
            SimEngineResponse::Refused => self.retry_last_renewal(engine, call),
            SimEngineResponse::Denied(denial) if denial.retry_after_ms > 0 => {
                self.retry_last_renewal(engine, call);
            }
            SimEngineResponse::Granted { .. }
            | SimEngineResponse::Renewed { .. }
            | SimEngineResponse::Accepted
            | SimEngineResponse::Denied(_) => {
                self.check_in(engine, call.receipt.clone(), call.node)
            }
        }
    }

    pub(crate) fn retry_last_renewal(&mut self, engine: EngineIndex, call: &EndedCall) {
        let node = self.engines[engine].node_after(call.node, self.engine_moment(engine));
        let call = EndedCall { node, ..call.clone() };
        self.queue.push(self.now + RETRY_DELAY, SimEvent::LastRenewalDue { engine, call });
    }
}
