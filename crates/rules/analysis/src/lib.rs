//! Read-only analyses of the ledger, the replicated state of licenses, nodes and leases. They
//! answer operators' questions, and none of them affects what is granted.
//!
//! | module | question |
//! |---|---|
//! | [`explain`] | Why does a site get no units of a feature? |
//! | [`idle_units`] | How much of a reservation is free? |
//! | [`loss`] | What would be left if a site or a node were lost? |
//! | [`preview`] | What would an operator's command change? |
//! | [`readiness`] | What has weakened the failover of two data centers? |
//! | [`served_elsewhere`] | Which sites' engines (client programs) can't reach their own nodes? |

pub mod explain;
pub mod full_use;
pub mod idle_units;
pub mod loss;
pub mod preview;
pub mod readiness;
pub mod served_elsewhere;
