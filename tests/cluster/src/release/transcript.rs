//! Runs a fixed list of commands, and compares their answers with those of an earlier version.

use std::ffi::OsString;
use std::path::Path;

use serde_json::{Value, json};
use tokio::process::Command;

use crate::cluster::Cluster;
use crate::process::leasehold_program;

/// Commands for the cluster. The first ones read what is stored, and the others change it.
/// `RECEIPT` stands for the receipt of the last checkout.
const CLUSTER_COMMANDS: &[&str] = &[
    "status",
    "node list",
    "set list",
    "set show main",
    "set show local",
    "set show spare",
    "failover status",
    "failover what-if site-1",
    "entitlement show",
    "cluster timings",
    "cloud status",
    "cloud history",
    "cloud sample",
    "usage totals",
    "events",
    "cluster level",
    "history asr.tier1 --from 2026-12-01",
    "doctor --list",
    "doctor --show 1",
    "health",
    "checkout asr.tier1 tts.chris=2",
    "renew RECEIPT",
    "checkin RECEIPT",
    "checkout no.such.feature",
    "set show no-such-set",
    "site resume site-2 --reason done",
    "site drain site-3 --reason switches --for 4h",
    "set place local --as-entitled --reason done",
    "failover activate spare --reason drill",
    "failover stand-down spare --reason done",
    "node fence 3 --reason repair",
    "node unfence 3 --reason done",
    "node promote 2",
    "cluster timings --margin-ms 260 --reason test",
    "cloud sync",
    "cloud endpoints http://127.9.0.100:11500 --reason test",
    "cloud rekey --reason test",
];
/// Commands that fail and never reach the cluster.
const OFFLINE_COMMANDS: &[&str] = &[
    "status --plain-text --admin 127.9.0.99:11401",
    "status --no-such-option",
    "usage totals --csv",
];
/// Commands for the License Node.
const VENDOR_COMMANDS: &[&str] = &[
    "customer list --json",
    "installation list --json",
    "order list 1 --json",
    "cluster list --json",
    "usage --json",
    "usage --backup-sets --json",
];

/// The answers from the data of the License Node in `folder`: one element for each command.
pub(super) async fn run_vendor_commands(folder: &Path) -> Vec<Value> {
    let mut said = Vec::new();
    for line in VENDOR_COMMANDS {
        let mut command = Command::new(leasehold_program().with_file_name("license-node"));
        command.arg("--dir").arg(folder).args(line.split(' '));
        said.push(run_and_record("license-node", line, command).await);
    }
    said
}

/// The answers of node 1: one element for each command.
pub(super) async fn run_cluster_commands(cluster: &mut Cluster) -> Vec<Value> {
    let leasehold = leasehold_program();
    let mut said = Vec::new();
    for line in OFFLINE_COMMANDS {
        let mut command = Command::new(&leasehold);
        command.args(line.split(' ')).args(["--output", "json"]);
        said.push(run_and_record("leasehold", line, command).await);
    }
    let mut receipt = String::new();
    for line in CLUSTER_COMMANDS {
        let mut command = Command::new(&leasehold);
        command.args(line.replace("RECEIPT", &receipt).split(' ')).args(["--output", "json"]);
        command.args(connection_options(cluster, line));
        let answer = run_and_record("leasehold", line, command).await;
        if let Some(granted) = answer["said"]["answer"]["granted"]["receipt"].as_str() {
            granted.clone_into(&mut receipt);
        }
        said.push(answer);
    }
    said
}

/// The options that connect this command to node 1, as an engine or as an administrator.
fn connection_options(cluster: &mut Cluster, line: &str) -> Vec<OsString> {
    let ports = cluster.layout(1).ports;
    let certificates = cluster.certificate_options("admin");
    if ["checkout", "renew", "checkin", "health"].iter().any(|it| line.starts_with(it)) {
        let address = ["--engines".into(), ports.engines.to_string().into()];
        return address.into_iter().chain(certificates.into_iter().take(2)).collect();
    }
    let address = ["--admin".into(), ports.admin.to_string().into()];
    address.into_iter().chain(certificates).collect()
}

/// Runs a command, and returns its exit code and output. `events` prints one object on each line;
/// other commands print a single object.
async fn run_and_record(program: &str, line: &str, mut command: Command) -> Value {
    let output = command.output().await.expect("it can be run");
    let stdout = String::from_utf8(output.stdout).expect("text");
    let said: Vec<Value> = serde_json::Deserializer::from_str(&stdout)
        .into_iter()
        .collect::<Result<_, _>>()
        .unwrap_or_else(|error| panic!("{program} {line}: {error}: {stdout}"));
    let said = if said.len() > 1 { Value::Array(said) } else { said.into_iter().next().into() };
    json!({ "command": format!("{program} {line}"), "code": output.status.code(), "said": said })
}

/// Places with texts for people, or with values that depend on the clock, on chance, on the machine
/// or on the election. A later version may have other values there, but of the same type.
const VOLATILE_PATHS: &[&str] = &[
    // Texts for people.
    ".text",
    ".note",
    ".notes",
    ".warnings",
    ".change",
    ".done",
    ".leader",
    ".role",
    ".epoch",
    ".applied_index",
    ".entries_behind",
    ".cluster_wide",
    ".complete",
    ".figures_age_ms",
    ".last_heartbeat_ms_ago",
    ".began_ms_ago",
    ".for_ms",
    ".outage",
    ".sites.state",
    ".sites.checkouts",
    ".units_lent",
    ".free_at_nodes",
    ".free",
    ".frozen",
    ".reserve",
    ".receipt",
    ".valid_for_ms",
    ".contact_age_days",
    ".contact_left_days",
    ".last",
    ".reported",
    ".acknowledged",
    ".version",
    ".software_version",
    ".versions",
    ".rows.until",
    ".rows.known_s",
    // After two days, only the quarter of an hour is known.
    ".rows.peak_at",
    "cloud sample.said",
];

/// What is missing or has changed, each with its place. New fields are no difference, nor are new
/// elements at the end of a list.
#[must_use]
pub fn differences(before: &Value, now: &Value) -> Vec<String> {
    let mut found = Vec::new();
    compare(before, now, "", false, &mut found);
    found
}

fn compare(before: &Value, now: &Value, place: &str, is_free: bool, found: &mut Vec<String>) {
    let is_free = is_free || VOLATILE_PATHS.iter().any(|free| place.ends_with(free));
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            for (name, value) in before {
                let place = format!("{place}.{name}");
                match now.get(name) {
                    Some(other) => compare(value, other, &place, is_free, found),
                    None => found.push(format!("{place} is missing")),
                }
            }
        }
        // Answers of commands.
        (Value::Array(before), Value::Array(now)) if is_command_list(before) => {
            for answer in before {
                let command = answer["command"].as_str().unwrap_or_default();
                match now.iter().find(|it| it["command"] == command) {
                    Some(other) => compare(answer, other, command, is_free, found),
                    None => found.push(format!("there is no answer to `{command}`")),
                }
            }
        }
        (Value::Array(before), Value::Array(now)) => {
            if now.len() < before.len() && !is_free {
                found.push(format!("{place} had {} elements and has {}", before.len(), now.len()));
            }
            for (value, other) in before.iter().zip(now) {
                compare(value, other, place, is_free, found);
            }
        }
        _ if before == now || is_free && has_same_type(before, now) => {}
        _ => found.push(format!("{place} was {before} and is {now}")),
    }
}

/// Whether these are answers of commands, as `answer` returns them.
fn is_command_list(answers: &[Value]) -> bool {
    answers.first().is_some_and(|answer| answer["command"].is_string())
}

/// Whether both values have the same type. `null` is like every type, because a value may be
/// optional.
fn has_same_type(one: &Value, other: &Value) -> bool {
    one.is_null() || other.is_null() || std::mem::discriminant(one) == std::mem::discriminant(other)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_and_changed_values_are_differences_and_new_ones_are_not() {
        let before = json!({"sets": [{"name": "main", "units": 5}], "leader": 1});
        let more =
            json!({"sets": [{"name": "main", "units": 5, "new": 1}, {}], "leader": 1, "new": 2});
        assert_eq!(differences(&before, &more), [""; 0]);
        let other = json!({"sets": [{"name": "main", "units": 6}]});
        let found = [".leader is missing", ".sets.units was 5 and is 6"];
        assert_eq!(differences(&before, &other), found);
        let other = json!({"sets": [], "leader": 2});
        assert_eq!(differences(&before, &other), [".sets had 1 elements and has 0"]);
        let other = json!({"sets": before["sets"], "leader": "1"});
        assert_eq!(differences(&before, &other), [".leader was 1 and is \"1\""]);
    }
}
