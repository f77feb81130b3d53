//! Engine requests that wait for license units: which one is served next, when and why one is
//! denied, and the log of denials for operators.

pub(super) mod denial;
pub(super) mod denial_log;
pub(super) mod wait_queue;
