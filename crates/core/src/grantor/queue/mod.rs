//! Requests that wait for units: which is served next, and why a request is denied.

pub(super) mod denial;
pub(super) mod denial_log;
pub(super) mod wait_queue;
