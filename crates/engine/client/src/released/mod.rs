//! Adapters for the parts of the released API that have gRPC messages in their signatures.
//!
//! Those signatures keep the unchanging types of [`leasehold_proto`]. The client itself uses
//! [`leasehold_wire`], whose messages may grow, in the hidden modules `connection` and
//! `state_machine`. These two are public only for Leasehold's own programs and simulators.

pub mod book;
mod client_machine;
pub(crate) mod connection;
mod machine_types;

use leasehold_proto::v1::Denied;
use leasehold_wire::transcode;

use crate::Denial;

/// The client's logic as a sans-I/O state machine, for programs with their own clock and network.
pub mod machine {
    pub use super::client_machine::ReleasedMachine as ClientMachine;
    pub use super::machine_types::{
        ReleasedCheckoutTerms as CheckoutTerms, ReleasedFailureReport as FailureReport,
        ReleasedOutgoingRpc as OutgoingRpc, ReleasedReportAnswer as ReportAnswer,
        ReleasedRpcAnswers as RpcAnswers, ReleasedRpcItems as RpcItems,
    };
    pub use crate::state_machine::{
        CheckoutKey, ClientNotice, MachineTimeouts, NodeIndex, Router, RpcFailure, RpcId,
        Unreported,
    };
}

impl From<Denied> for Denial {
    fn from(denied: Denied) -> Self {
        transcode::<leasehold_wire::v1::Denied>(&denied).into()
    }
}
