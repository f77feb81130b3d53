//! The former names of [`crate::machine`], for programs that were written against release 0.2.0.

use crate::machine;
// A type alias would not let `use` reach the variants of these enums.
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
