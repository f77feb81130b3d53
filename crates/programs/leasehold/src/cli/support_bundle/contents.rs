//! What a support bundle has and lacks. Each text passes [`without_url_secrets`] on its way in.
//!
//! Nodes keep keys, codes, tokens and receipts out of all outputs, and apply `suppress_sensitive_data`.
//! But the audit trail has each URL as an operator typed it, even one that the node rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use leasehold_display::{format_count, format_list, to_sentence, wrap};
use serde::Serialize;
use serde_json::Value;

const WIDTH: usize = 100;
/// The JSON fields and the labels of metrics that have names, and the list in which those appear.
const NAME_FIELDS: [(&str, &str); 10] = [
    ("client", "clients"),
    ("clients", "clients"),
    ("tenant", "tenants"),
    ("tenants", "tenants"),
    ("who", "people and nodes"),
    ("by", "people and nodes"),
    ("subject", "people and nodes"),
    ("name", "others"),
    ("site", "sites"),
    ("address", "addresses"),
];

#[derive(Debug, Default, Serialize)]
pub(super) struct Contents {
    file: String,
    /// The folders of the nodes that have answered.
    pub(super) nodes: Vec<String>,
    missing: Vec<Gap>,
    names: BTreeMap<&'static str, BTreeSet<String>>,
    /// What operators have typed as the reason for a change.
    reasons: BTreeSet<String>,
    #[serde(skip)]
    files: BTreeMap<String, String>,
}

/// What is missing or incomplete for one cause.
#[derive(Debug, Serialize)]
struct Gap {
    what: BTreeSet<String>,
    cause: String,
    advice: &'static str,
}

impl Contents {
    pub(super) fn new(file: &Path) -> Self {
        Self { file: file.display().to_string(), ..Self::default() }
    }

    /// Leaves an empty file out.
    pub(super) fn add_file(&mut self, path: &str, text: &str) {
        let text = without_url_secrets(text);
        if path.ends_with(".json") {
            let documents = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
            documents.map_while(Result::ok).for_each(|document| self.find_names("", &document));
        } else if path.ends_with(".prom") {
            for (label, value) in text.split(['{', ',']).filter_map(|part| part.split_once("=\"")) {
                self.add_name(label, value.split('"').next().unwrap_or_default());
            }
        }
        if !text.is_empty() {
            self.files.insert(path.to_owned(), text);
        }
    }

    pub(super) fn add_gap(&mut self, what: &str, cause: &str, advice: &'static str) {
        let (what, cause) = (what.to_owned(), without_url_secrets(cause));
        match self.missing.iter_mut().find(|gap| gap.cause == cause && gap.advice == advice) {
            Some(gap) => drop(gap.what.insert(what)),
            None => self.missing.push(Gap { what: [what].into(), cause, advice }),
        }
    }

    /// The path and the text of each file.
    pub(super) fn files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files.iter().map(|(path, text)| (path.as_str(), text.as_str()))
    }

    /// The text for the operator, which is also the archive's README.
    pub(super) fn describe(&self) -> String {
        let item = |text: String| wrap(&text, WIDTH, "- ", "  ");
        let mut text = format!(
            "The bundle has {} from {}.\n\nMissing or incomplete:\n",
            format_count(self.files.len() as u64, "file"),
            format_count(self.nodes.len() as u64, "node")
        );
        for Gap { what, cause, advice } in &self.missing {
            text += &item(format!("{}: {} {advice}.", format_list(what), to_sentence(cause)));
        }
        text += "\nRead these names and reasons before you send it:\n";
        for (kind, names) in &self.names {
            let names = Vec::from_iter(names.iter().map(|name| format!("{name:?}")));
            text += &item(format!("{kind}: {}", names.join(", ")));
        }
        text.extend(self.reasons.iter().map(|reason| item(format!("reason: {reason:?}"))));
        let limits = "Logs, settings and the sentences in other files were not searched, and can have more \
                      names. Engines have pseudonyms only at nodes with `suppress_sensitive_data`, and in \
                      a log only since that was set.";
        text + "\n" + &wrap(limits, WIDTH, "", "")
    }

    /// `field` is the JSON field that has `value`.
    fn find_names(&mut self, field: &str, value: &Value) {
        match value {
            Value::String(name) => self.add_name(field, name),
            Value::Array(items) => items.iter().for_each(|item| self.find_names(field, item)),
            Value::Object(fields) => {
                // A policy has a table for each tenant.
                if field == "tenants" {
                    let tables = fields.iter().filter(|(_, rules)| rules.is_object());
                    tables.for_each(|(tenant, _)| self.add_name(field, tenant));
                }
                // A reason without a person is a node's own, such as that of a denial.
                if fields.contains_key("by") || fields.contains_key("who") {
                    let reason = value["reason"].as_str().filter(|reason| !reason.is_empty());
                    self.reasons.extend(reason.map(str::to_owned));
                }
                fields.iter().for_each(|(field, value)| self.find_names(field, value));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn add_name(&mut self, field: &str, name: &str) {
        if let Some((_, kind)) = NAME_FIELDS.iter().find(|(known, _)| *known == field)
            && !name.is_empty()
        {
            // Each connection of an engine has another port.
            let name = name.parse().map_or(name.to_owned(), |it: SocketAddr| it.ip().to_string());
            self.names.entry(kind).or_default().insert(name);
        }
    }
}

/// Hides the user, the password and the parameters of each URL.
fn without_url_secrets(text: &str) -> String {
    let mut parts = text.split("://");
    let mut clean = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_end = |letter: char| letter.is_whitespace() || "\"\\".contains(letter);
        let (url, rest) = part.split_at(part.find(is_end).unwrap_or(part.len()));
        let (user, url) = url.rsplit_once('@').map_or(("", url), |(_, url)| ("(secret)@", url));
        let (url, query) = match url.split_once(['?', '#']) {
            Some((url, query)) if query.contains('=') => (url, "?(secret)"),
            Some(_) | None => (url, ""),
        };
        clean.extend(["://", user, url, query, rest]);
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_loses_its_password_and_its_parameters() {
        for (text, expected) in [
            (r#""http://bob:p@s/s@proxy:80/", a@b"#, r#""http://(secret)@proxy:80/", a@b"#),
            ("open https://a/sign-in?link=T now", "open https://a/sign-in?(secret) now"),
            ("https://a/readyz?verbose\nü://", "https://a/readyz?verbose\nü://"),
        ] {
            assert_eq!(without_url_secrets(text), expected);
        }
    }

    #[test]
    fn names_and_typed_reasons_are_listed_but_not_the_reasons_of_denials() {
        let mut contents = Contents::default();
        let documents = r#"{"by": "ann", "reason": "patch day"}
            {"denials": [{"client": "ivr", "reason": "exhausted", "address": "10.0.0.1:40001"}]}
            {"tenants": {"bank": {"clients": ["dialer"]}}}"#;
        contents.add_file("a.json", documents);
        contents.add_file("a.prom", "harmed{feature=\"cpa\",tenant=\"shop\"} 1\n");
        let expected = "- addresses: \"10.0.0.1\"\n- clients: \"dialer\", \"ivr\"\n- people and nodes: \"ann\"\n\
                        - tenants: \"bank\", \"shop\"\n- reason: \"patch day\"\n\n";
        assert!(contents.describe().contains(expected), "{}", contents.describe());
    }
}
