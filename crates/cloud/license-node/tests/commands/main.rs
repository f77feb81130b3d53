//! End-to-end tests of the program `license-node`, the vendor's server and CLI.
//!
//! * `business`: orders, backups, restores, key rotation and the server.
//! * `calendar`: the date arithmetic that license terms rely on.
//! * `flow`: the offline commands `keygen`, `sign` and `show`.
//! * `forms`: the forms of the pages, sent twice or from a stale page.
//! * `mistakes`: commands with the wrong user, file or cluster.
//! * `office`: names, support, events, statements, legacy installations and offline keys.
//! * `orders`: renewals of all sets, and the words for orders and their errors.
//! * `postgres`: moves, backups and outages of PostgreSQL.

mod business;
mod calendar;
mod fixture;
mod flow;
mod forms;
mod mistakes;
mod office;
mod orders;
mod postgres;
mod safe_defaults;
mod scripts;
