//! Checks an SDK from outside: a runner calls it, and scripted nodes answer it. `README.md` describes the
//! scenarios and what a runner must do.

mod cluster_state;
mod environment;
mod runner;
mod scenario;
mod scripted_node;

pub use environment::ScenarioEnvironment;
pub use runner::SdkRunner;
pub use scenario::play_scenario;
