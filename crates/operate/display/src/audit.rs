//! Entries of the audit trail as text, for `leasehold audit` and the dashboard's page of events.
//! An entry records who asked a node for a change, and with what result.

use std::collections::BTreeMap;

use leasehold_wire::v1;

use crate::{Operation, format_duration, format_enum_name};

/// The name in the client's certificate, or a placeholder if there is none.
#[must_use]
pub fn audit_user_label(entry: &v1::AuditEntry) -> &str {
    if entry.who.is_empty() { "no name" } else { &entry.who }
}

/// The client's address without its port.
#[must_use]
pub fn audit_host(entry: &v1::AuditEntry) -> &str {
    entry.address.rsplit_once(':').map_or(&entry.address, |(host, _)| host)
}

/// The request in an operator's words, such as `drain site east (for 4h)`.
#[must_use]
pub fn describe_audit_action(entry: &v1::AuditEntry, node_name: impl Fn(u64) -> String) -> String {
    let mut parameters: BTreeMap<&str, &str> =
        entry.parameters.iter().map(|(name, value)| (&**name, &**value)).collect();
    let operation = Operation::from_method(&entry.action);
    let subject = operation.and_then(Operation::subject_field).and_then(|field| {
        let value = parameters.remove(field)?;
        let node = value.parse().ok().filter(|_| field == "node_id");
        Some(node.map_or_else(|| value.to_owned(), node_name))
    });
    let action = match (operation, subject) {
        (Some(Operation::StepDown), None) => "move the leadership".to_owned(),
        (Some(operation @ Operation::EndSession), subject) => {
            let session = format!("session {}", parameters.remove("number").unwrap_or("0"));
            format!("{} {}", operation.words(), subject.unwrap_or(session))
        }
        (Some(operation @ Operation::AcknowledgeOutages), _) | (Some(operation), None) => {
            operation.words().to_owned()
        }
        (Some(operation), Some(subject)) => format!("{} {subject}", operation.words()),
        (None, _) if entry.action == "PostForm" => "send a form".to_owned(),
        (None, _) => split_words(&entry.action),
    };
    let details =
        parameters.into_iter().filter_map(|(name, value)| describe_parameter(name, value));
    match details.collect::<Vec<_>>().join(", ").as_str() {
        "" => action,
        details => format!("{action} ({details})"),
    }
}

/// Turns `SignIn` into `sign in`.
fn split_words(action: &str) -> String {
    let mut words = String::new();
    for letter in action.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    words
}

/// `None` for a secret and for a file's content, which the entry only has placeholders for.
fn describe_parameter(name: &str, value: &str) -> Option<String> {
    if value == "(secret)" || (value.starts_with('(') && value.ends_with(" bytes)")) {
        return None;
    }
    let label = name.trim_end_matches("_ms").trim_end_matches("_id").replace('_', " ");
    Some(match (name, value.parse::<u64>()) {
        _ if value == "true" || value.is_empty() => label,
        (_, Ok(ms)) if name.ends_with("_ms") && ms % 1_000 == 0 => {
            format!("{label} {}", format_duration(ms))
        }
        (_, Ok(ms)) if name.ends_with("_ms") => format!("{label} {ms}ms"),
        ("timings" | "placement", _) => describe_message(value),
        ("away" | "activate" | "stand_down", _) => {
            let variant = value.split_once('_').map_or(value, |(_, variant)| variant);
            format!("{label} {}", format_enum_name(variant, ""))
        }
        _ => format!("{label} {value}"),
    })
}

/// The fields of a nested message, which the entry has as `away=AWAY_IDLE covers=east, west`.
fn describe_message(text: &str) -> String {
    let mut fields: Vec<(&str, String)> = Vec::new();
    for word in text.split(' ') {
        if let Some((name, value)) = word.split_once('=') {
            fields.push((name, value.to_owned()));
        } else if let Some((_, list)) = fields.last_mut() {
            list.extend([" ", word]);
        }
    }
    let fields = fields.iter().filter_map(|(name, value)| describe_parameter(name, value));
    fields.collect::<Vec<_>>().join(", ")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_is_in_an_operators_words() {
        let rows: [(_, &[(&str, &str)], _); 9] = [
            ("DrainSite", &[("site", "east"), ("for_ms", "14400000")], "drain site east (for 4h)"),
            ("EndSession", &[("number", "4"), ("name", "Dana")], "revoke the access of Dana"),
            ("EndSession", &[("number", "4")], "revoke the access of session 4"),
            (
                "FenceNode",
                &[("node_id", "2"), ("powered_off", "true")],
                "fence node n2 (powered off)",
            ),
            ("InstallEntitlement", &[("entitlement", "(6 bytes)")], "install an entitlement"),
            (
                "SetTimings",
                &[("timings", "lease_ms=9000 margin_ms=100")],
                "set timings (lease 9s, margin 100ms)",
            ),
            (
                "PlaceSet",
                &[("set", "spare"), ("placement", "away=AWAY_HOME_DOWN covers=a, b")],
                "place set spare (away home down, covers a, b)",
            ),
            ("SignIn", &[], "sign in"),
            ("connect", &[], "connect"),
        ];
        for (action, parameters, expected) in rows {
            let parameters = parameters.iter().map(|&(name, value)| (name.into(), value.into()));
            let (action, parameters) = (action.to_owned(), parameters.collect());
            let entry = v1::AuditEntry { action, parameters, ..Default::default() };
            assert_eq!(describe_audit_action(&entry, |id| format!("n{id}")), expected);
        }
    }
}
