//! The vendor's rules and records. The program `license-node` adds commands, API, pages and the server.
//!
//! | module | purpose |
//! |---|---|
//! | [`operations`] | all that the staff can do, for commands, API and pages alike |
//! | [`exchange`] | answers the report of a cluster |
//! | [`contracts`] | how an order changes licenses, and what is gained or lost |
//! | [`billing`] | the arithmetic of monthly statements |
//! | [`event`], [`notices`] | the audit trail, and notices for the staff |
//! | [`store`] | the database, in SQLite or PostgreSQL |
//! | [`vault`] | the server's keys and their rotation |
//! | [`keys`], [`sign`] | key pairs and entitlements that are made by hand |

pub mod access;
pub mod billing;
pub mod calendar;
pub mod contracts;
pub mod event;
pub mod exchange;
pub mod file;
pub mod keys;
pub mod notices;
pub mod operations;
pub mod paging;
pub mod rejection;
pub mod sign;
pub mod store;
pub mod system_roots;
pub mod text;
pub mod vault;
