//! Short runs of each simulation. `make sim` runs long ones.

mod crowd;
mod history_check;
mod life;
mod mutations;
mod seeds;
mod service;
mod vendor;
