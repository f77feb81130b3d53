//! Runs scenarios: the command language, the simulated world, and the text of the output.

mod render;
pub(crate) mod script;
mod world;
