//! The runner of the text scenarios in `tests/scenarios`: `script` parses their commands, `world`
//! simulates the cluster, and `render` formats the output. `week` is a scenario that needs loops.

mod render;
pub(crate) mod script;
mod tenants;
mod week;
mod world;
