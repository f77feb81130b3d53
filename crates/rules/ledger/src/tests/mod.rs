//! Tests of the ledger, the Raft state machine that records which node may grant how many license
//! units. They apply commands to it directly, without Raft or a network.
//!
//! | module | subject |
//! |---|---|
//! | `outcomes` | what accepted commands do, also when they are repeated |
//! | `refusals` | each reason to refuse a command, and that a refusal changes nothing |
//! | `autonomy` | units that a node may keep granting while it is cut off |
//! | `failover` | site outages, backup license sets, and operators' overrides |
//! | `recovery` | takeovers and rebuilds |
//! | `revocations` | revoked client certificates |
//! | `sign_ins` | the dashboard's links and sessions |
//! | `tenants` | the policy, permits, reserved parts and evictions |
//! | `events` | the event log |
//! | `model` | random commands, compared with a naive reference model |
//! | `fixture` | shared builders for ledgers and commands |

mod autonomy;
mod clones;
mod events;
mod failover;
mod forwarding;
mod model;
mod outcomes;
mod placements;
mod recovery;
mod refusals;
mod revocations;
mod sign_ins;
mod suspicion;
mod tenant_usage;
mod tenants;
mod terms;
mod two_sites;
