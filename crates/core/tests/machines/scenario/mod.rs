//! Runs scenarios: the command language, the simulated world, and the text of the output.

pub(crate) mod script;
mod show;
mod world;
