//! The grantor's side of an unlimited autonomy, which needs no leader and survives a restart
//! (`docs/internals/adr/0028-unlimited-autonomy.md`).
//!
//! | module | decides |
//! |---|---|
//! | `record` | what the node's disk must say before a request may leave |
//! | `inheritance` | which units of an earlier process are free, and which calls get the others |
//! | `isolation` | when the node activates a backup set itself, and when the vendor's limits stop it |

pub(super) mod inheritance;
pub(super) mod isolation;
pub(super) mod record;

/// What the grantor keeps for units with an unlimited autonomy.
#[derive(Debug, Default)]
pub(crate) struct UnlimitedState {
    /// Keeps the list of these units on the disk, for the next process.
    pub(crate) record: record::RecordWriter,
    /// The units of the previous process that its calls may still claim.
    pub(crate) inheritance: inheritance::Inheritance,
    /// What this node decides without a leader.
    pub(crate) autonomy: isolation::AutonomyState,
}
