//! A black-box conformance suite for the SDKs of all languages.
//!
//! A scenario is a text file of steps and expected results. A *runner*, a small program in the
//! SDK's language, turns the steps into SDK calls, and scripted fake nodes answer the SDK.
//! `README.md` describes the scenarios and what a runner must do.

mod cluster_state;
mod environment;
mod handshake;
mod revoking_verifier;
mod runner;
mod scenario;
mod scripted_node;
mod vendor;

pub use environment::ScenarioEnvironment;
pub use runner::SdkRunner;
pub use scenario::play_scenario;
