//! Answers an operator's questions from the responses of the admin API. `leasehold status` and
//! the dashboard only present these answers, so they always agree.
//!
//! | question | answer |
//! |---|---|
//! | Are callers served? | [`ClusterOverview::verdict`] |
//! | What needs me? | [`ClusterOverview::incidents`] |
//! | How many licenses are free? | [`FeatureAvailability`] |
//! | May I stop this node? | [`stop_verdict`] |
//! | Would a change harm callers? | [`Harm`] |
//!
//! Each condition has one rule, which makes a [`Problem`]. The rules here read the status. Those that need the ledger
//! run at the node, in `leasehold_admin`, and their problems arrive with the status.

mod availability;
mod flows;
mod incidents;
mod outlook;
mod overview;
mod problem;
mod rules;
mod verdict;

pub use availability::FeatureAvailability;
pub use flows::CheckoutFlows;
pub use incidents::{Incident, Subject, covers_site};
pub use leasehold_wire::v1::WarningKind as Kind;
pub use outlook::{Harm, UNCHECKED_REACH_NOTE, stop_verdict};
pub use overview::ClusterOverview;
pub use problem::{Grade, NextStep, Problem};
pub use rules::{
    SLOW_SYNC_US, harm_subject, leaderless_advice, membership_problem, node_problems,
    outage_problems, rejection_advice, withheld_units_problem,
};
pub use verdict::Verdict;
