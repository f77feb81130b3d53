//! Engine requests that wait for license units: which one is served next, and when and why one is
//! denied.

pub(super) mod denial;
pub(super) mod lapsed_calls;
pub(super) mod referrals;
pub(super) mod wait_queue;
