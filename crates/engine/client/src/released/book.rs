//! Compatibility aliases: the names under which release 0.2.0 exports the types of
//! [`crate::machine`], the client's state machine. They keep programs that were written against
//! that release compiling. New code imports from `machine`.

use crate::machine;
// These enums are re-exported, because `use` can't import a variant through a type alias.
pub use crate::machine::{ClientNotice as Notice, RpcAnswers as Answers, RpcItems as Items};
pub use crate::machine::{NodeIndex, ReportAnswer, Router, Unreported};

#[deprecated(since = "0.3.0", note = "use `machine::ClientMachine`")]
pub type Book = machine::ClientMachine;
#[deprecated(since = "0.3.0", note = "use `machine::OutgoingRpc`")]
pub type Call = machine::OutgoingRpc;
#[deprecated(since = "0.3.0", note = "use `machine::RpcFailure`")]
pub type CallFailed = machine::RpcFailure;
#[deprecated(since = "0.3.0", note = "use `machine::RpcId`")]
pub type CallId = machine::RpcId;
#[deprecated(since = "0.3.0", note = "use `machine::CheckoutKey`")]
pub type Key = machine::CheckoutKey;
#[deprecated(since = "0.3.0", note = "use `machine::MachineTimeouts`")]
pub type Patience = machine::MachineTimeouts;
#[deprecated(since = "0.3.0", note = "use `machine::CheckoutTerms`")]
pub type Terms = machine::CheckoutTerms;
