//! The grantor's end of the [activity stream](leasehold_messages::activity).

mod log;
mod repeats;

pub use log::ActivityLog;
pub(crate) use repeats::{DenialRepeats, Repeat};
