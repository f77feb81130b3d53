//! Entries of the audit trail as text, for `leasehold audit` and the dashboard's page of events.
//! An entry records who asked a node for a change, and with what result.

use std::collections::BTreeMap;

use leasehold_wire::v1;

/// The name in the client's certificate, or a placeholder if there is none.
#[must_use]
pub fn audit_user_label(entry: &v1::AuditEntry) -> &str {
    if entry.who.is_empty() { "no name" } else { &entry.who }
}

/// The action, followed by its parameters as `name=value`, sorted by name.
#[must_use]
pub fn describe_audit_action(entry: &v1::AuditEntry) -> String {
    let sorted: BTreeMap<_, _> = entry.parameters.iter().collect();
    let parameters: String =
        sorted.iter().map(|(name, value)| format!(" {name}={value}")).collect();
    entry.action.clone() + &parameters
}

/// A result as one word, such as `done` or `refused`.
#[must_use]
pub fn audit_result_name(result: v1::AuditResult) -> String {
    result.as_str_name().trim_start_matches("AUDIT_RESULT_").to_lowercase()
}

/// The result, with the number of repeats and the detail if there are any, such as
/// `refused 3 times: The browser has no session.`
#[must_use]
pub fn describe_audit_result(entry: &v1::AuditEntry) -> String {
    let repeats = if entry.times > 1 { format!(" {} times", entry.times) } else { String::new() };
    let detail =
        if entry.detail.is_empty() { String::new() } else { format!(": {}", entry.detail) };
    audit_result_name(entry.result()) + &repeats + &detail
}
