//! Network diagnostics as text, for `leasehold doctor` and the dashboard's page of diagnostics.
//! A node checks each network path in steps (name, connection, TLS, ...), and each has a result.

use leasehold_wire::v1::{DiagnosticResult, DiagnosticStepKind};

/// A result as one word, such as `passed`.
#[must_use]
pub fn diagnostic_result_name(result: DiagnosticResult) -> String {
    result.as_str_name().trim_start_matches("DIAGNOSTIC_RESULT_").to_lowercase()
}

/// A step as a stable JSON value, such as `tls` or `large_bodies`.
#[must_use]
pub fn diagnostic_step_name(kind: DiagnosticStepKind) -> String {
    kind.as_str_name().trim_start_matches("DIAGNOSTIC_STEP_KIND_").to_lowercase()
}

/// Turns a [`diagnostic_step_name`] into the text for people, such as `TLS` or `large bodies`.
#[must_use]
pub fn diagnostic_step_label(step_name: &str) -> String {
    step_name.replace('_', " ").replace("tls", "TLS")
}
