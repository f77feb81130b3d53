//! Requests that wait for units: which is served next, and why a request is denied.

pub(super) mod denial;
pub(super) mod denied;
pub(super) mod waiting;
