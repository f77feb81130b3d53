//! The ledger's records of sites (data centers) and license sets: which sites may use which set,
//! which sites are down, and which backup sets are active for them.

mod activation_use;
mod burst;
pub(super) mod contracts;
pub(super) mod failover;
pub(super) mod layout;
pub(super) mod overrides;
pub(super) mod placement;
pub(super) mod resident;
pub(super) mod sets;
pub(super) mod site;
pub(super) mod terms;
