//! Short runs of each simulation. `make sim` runs long ones.

mod crowd;
mod life;
mod mutations;
mod seeds;
mod service;
mod vendor;
mod witness;
