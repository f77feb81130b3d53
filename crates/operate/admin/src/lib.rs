//! The management plane of a node: the operators' API, diagnostics, metrics and health checks.
//! `leasehold-server` connects these to listeners. Granting licenses needs none of them.
//!
//! | module | what it contains |
//! |---|---|
//! | [`service`] | the gRPC services of the operators' API |
//! | `problems` | the rules for problems that only a node can see |
//! | [`access`] | role-based access control and audit, in front of these services |
//! | [`doctor`] | network diagnostics: tests the connections to the other nodes and to the vendor |
//! | [`monitor`] | turns the state of the actors into metrics and readiness |
//! | [`http`] | the HTTP endpoints for metrics and health |

pub mod access;
pub mod doctor;
pub mod http;
pub mod monitor;
mod problems;
pub mod routes;
pub mod service;

#[cfg(test)]
mod tests {
    mod scale;
}
