//! Answers an operator's questions from the responses of the admin API. `leasehold status` and
//! the dashboard only present these answers, so they always agree.
//!
//! | question | answer |
//! |---|---|
//! | Are callers served? | [`ClusterOverview::verdict`] |
//! | What needs me? | [`ClusterOverview::incidents`] |
//! | How many licenses are free? | [`FeatureAvailability`] |
//! | May I stop this node? | [`stop_verdict`] |

mod availability;
mod concern;
mod concerns;
mod flows;
mod incidents;
mod overview;
mod stop;
mod verdict;

pub use availability::FeatureAvailability;
pub use concern::{Concern, Grade, NextStep};
pub use concerns::{SLOW_SYNC_US, harm_subject, node_concerns, outage_concerns, rejection_advice};
pub use flows::CheckoutFlows;
pub use incidents::{Incident, Subject, covers_site};
pub use overview::ClusterOverview;
pub use stop::stop_verdict;
pub use verdict::Verdict;
