//! The JSON Lines format of the audit trail, which records operators' changes and refused requests.
//!
//! All audit outputs write this format. The node parses it to read the copy in its data directory.

use jiff::Timestamp;
use leasehold_wire::v1;
use serde_json::{Value, json};

pub(super) fn format_entry(entry: &v1::AuditEntry) -> String {
    let time = Timestamp::from_millisecond(entry.unix_ms).unwrap_or_default();
    json!({
        "time": format!("{time:.3}"),
        "node": entry.node_id,
        "who": entry.who,
        "subject": entry.subject,
        "fingerprint": entry.fingerprint,
        "role": entry.role,
        "address": entry.address,
        "action": entry.action,
        "parameters": entry.parameters,
        "reason": entry.reason,
        "result": result_name(entry.result()),
        "detail": entry.detail,
        "times": entry.times,
    })
    .to_string()
}

/// Parses a line from [`format_entry`]. `None`: the line is incomplete, because the machine failed
/// while it was written.
pub(super) fn parse_entry(line: &[u8]) -> Option<v1::AuditEntry> {
    let line: Value = serde_json::from_slice(line).ok()?;
    let text = |field: &str| line[field].as_str().unwrap_or_default().to_owned();
    let parameters = line["parameters"].as_object()?.iter();
    let parameters = parameters
        .map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned()));
    let results = [
        v1::AuditResult::Done,
        v1::AuditResult::Refused,
        v1::AuditResult::Failed,
        v1::AuditResult::Unknown,
    ];
    let result = results.into_iter().find(|result| line["result"] == result_name(*result))?;
    Some(v1::AuditEntry {
        unix_ms: text("time").parse::<Timestamp>().ok()?.as_millisecond(),
        node_id: line["node"].as_u64()?,
        who: text("who"),
        subject: text("subject"),
        fingerprint: text("fingerprint"),
        role: text("role"),
        address: text("address"),
        action: text("action"),
        parameters: parameters.collect(),
        reason: text("reason"),
        result: result.into(),
        detail: text("detail"),
        times: u32::try_from(line["times"].as_u64()?).ok()?,
    })
}

/// The result's name in a line, such as `done` for `AUDIT_RESULT_DONE`.
fn result_name(result: v1::AuditResult) -> String {
    result.as_str_name().trim_start_matches("AUDIT_RESULT_").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_survives_a_round_trip_and_a_truncated_line_is_rejected() {
        let written = v1::AuditEntry {
            unix_ms: 1_795_608_000_123,
            node_id: 2,
            who: "alice\n\"bob\"".to_owned(),
            subject: "O=Example, CN=alice".to_owned(),
            fingerprint: ["0A"; 32].join(":"),
            role: "operator".to_owned(),
            address: "[2001:db8::1]:50000".to_owned(),
            action: "RemoveNode".to_owned(),
            parameters: [("node_id".to_owned(), "2".to_owned())].into(),
            reason: "a new rack".to_owned(),
            result: v1::AuditResult::Refused.into(),
            detail: "RemoveNode needs a certificate with the role admin".to_owned(),
            times: 3,
        };
        let line = format_entry(&written);
        assert_eq!(line.lines().count(), 1, "{line}");
        assert_eq!(parse_entry(line.as_bytes()), Some(written));
        assert_eq!(parse_entry(&line.as_bytes()[..40]), None);
    }
}
