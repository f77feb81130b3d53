//! Checks an SDK from outside: a runner calls it, and scripted nodes answer it. `README.md` describes the
//! scenarios and what a runner must do.

mod books;
mod runner;
mod scenario;
mod scripted_node;
mod stage;

pub use runner::Runner;
pub use scenario::play;
pub use stage::TestStage;
