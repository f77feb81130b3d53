//! A golden-output test of the command line. It runs a fixed list of commands, and compares their
//! JSON output with the transcript of an earlier release.
//!
//! A transcript is an array of `{"command": …, "code": …, "said": …}`, where `code` is the exit
//! code and `said` is the output. A later version may add fields, but must not remove or change
//! any, except for the values at [`VOLATILE_PATHS`].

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
/// Commands for the License Node, which is the vendor's server.
const VENDOR_COMMANDS: &[&str] = &[
    "customer list --json",
    "installation list --json",
    "order list 1 --json",
    "cluster list --json",
    "usage --json",
    "usage --backup-sets --json",
];

/// Runs [`VENDOR_COMMANDS`] on the License Node's data in `folder`, and returns their transcript.
pub(super) async fn run_vendor_commands(folder: &Path) -> Vec<Value> {
    let mut transcript = Vec::new();
    for line in VENDOR_COMMANDS {
        let mut command = Command::new(leasehold_program().with_file_name("license-node"));
        command.arg("--dir").arg(folder).args(line.split(' '));
        transcript.push(run_and_record("license-node", line, command).await);
    }
    transcript
}

/// Runs [`OFFLINE_COMMANDS`], and [`CLUSTER_COMMANDS`] at node 1. Returns their transcript.
pub(super) async fn run_cluster_commands(cluster: &mut Cluster) -> Vec<Value> {
    let leasehold = leasehold_program();
    let mut transcript = Vec::new();
    for line in OFFLINE_COMMANDS {
        let mut command = Command::new(&leasehold);
        command.args(line.split(' ')).args(["--output", "json"]);
        transcript.push(run_and_record("leasehold", line, command).await);
    }
    let mut receipt = String::new();
    for line in CLUSTER_COMMANDS {
        let mut command = Command::new(&leasehold);
        command.args(line.replace("RECEIPT", &receipt).split(' ')).args(["--output", "json"]);
        command.args(connection_options(cluster, line));
        let entry = run_and_record("leasehold", line, command).await;
        if let Some(granted) = entry["said"]["answer"]["granted"]["receipt"].as_str() {
            granted.clone_into(&mut receipt);
        }
        transcript.push(entry);
    }
    transcript
}

/// The options that connect this command to node 1, as an engine or as an administrator.
fn connection_options(cluster: &mut Cluster, line: &str) -> Vec<OsString> {
    let ports = cluster.layout(1).ports;
    let tls_options = cluster.certificate_options("admin");
    if ["checkout", "renew", "checkin", "health"].iter().any(|name| line.starts_with(name)) {
        let address = ["--engines".into(), ports.engines.to_string().into()];
        // An engine needs only the first two arguments, `--ca FILE`.
        return address.into_iter().chain(tls_options.into_iter().take(2)).collect();
    }
    let address = ["--admin".into(), ports.admin.to_string().into()];
    address.into_iter().chain(tls_options).collect()
}

/// Runs a command, and returns its exit code and output. `events` prints one object on each line;
/// other commands print a single object.
async fn run_and_record(program: &str, line: &str, mut command: Command) -> Value {
    let output = command.output().await.expect("it can be run");
    let stdout = String::from_utf8(output.stdout).expect("text");
    let objects: Vec<Value> = serde_json::Deserializer::from_str(&stdout)
        .into_iter()
        .collect::<Result<_, _>>()
        .unwrap_or_else(|error| panic!("{program} {line}: {error}: {stdout}"));
    let printed =
        if objects.len() > 1 { Value::Array(objects) } else { objects.into_iter().next().into() };
    json!({ "command": format!("{program} {line}"), "code": output.status.code(), "said": printed })
}

/// Suffixes of the JSON paths that hold texts for people, or values that depend on the clock, on
/// chance, on the machine or on the election. A later version may have other values there, but of
/// the same type.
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
    // The highest format level that a node supports follows its version.
    ".nodes.highest_level",
    ".nodes.highest",
    ".callers.age_s",
    // It counts the last ten minutes.
    ".callers.granted",
    // The outage lasts from the recording until the test.
    "outages.duration_s",
    "outages.until",
    ".rows.without_service_s",
    ".rows.until",
    ".rows.known_s",
    // After two days, only the quarter of an hour is known.
    ".rows.peak_at",
    "cloud sample.said",
];

/// What is missing or has changed in `current`, each with its JSON path. New fields don't count as
/// a difference, nor do new elements at the end of a list.
#[must_use]
pub fn differences(recorded: &Value, current: &Value) -> Vec<String> {
    let mut mismatches = Vec::new();
    compare(recorded, current, "", false, &mut mismatches);
    mismatches
}

/// Compares two values recursively. `is_volatile` means that a parent's path is in
/// [`VOLATILE_PATHS`].
fn compare(
    recorded: &Value,
    current: &Value,
    path: &str,
    is_volatile: bool,
    mismatches: &mut Vec<String>,
) {
    let is_volatile = is_volatile || VOLATILE_PATHS.iter().any(|suffix| path.ends_with(suffix));
    match (recorded, current) {
        (Value::Object(recorded), Value::Object(current)) => {
            for (name, recorded_value) in recorded {
                let path = format!("{path}.{name}");
                match current.get(name) {
                    Some(current_value) => {
                        compare(recorded_value, current_value, &path, is_volatile, mismatches)
                    }
                    None => mismatches.push(format!("{path} is missing")),
                }
            }
        }
        // The entries of two transcripts are matched by their command, not by their position.
        (Value::Array(recorded), Value::Array(current)) if is_command_list(recorded) => {
            for entry in recorded {
                let command = entry["command"].as_str().unwrap_or_default();
                match current.iter().find(|candidate| candidate["command"] == command) {
                    Some(current_value) => {
                        compare(entry, current_value, command, is_volatile, mismatches)
                    }
                    None => mismatches.push(format!("there is no answer to `{command}`")),
                }
            }
        }
        (Value::Array(recorded), Value::Array(current)) => {
            if current.len() < recorded.len() && !is_volatile {
                mismatches.push(format!(
                    "{path} had {} elements and has {}",
                    recorded.len(),
                    current.len()
                ));
            }
            for (recorded_value, current_value) in recorded.iter().zip(current) {
                compare(recorded_value, current_value, path, is_volatile, mismatches);
            }
        }
        _ if recorded == current || (is_volatile && has_same_type(recorded, current)) => {}
        _ => mismatches.push(format!("{path} was {recorded} and is {current}")),
    }
}

/// Whether this array is a transcript, with entries as `run_and_record` returns them.
fn is_command_list(entries: &[Value]) -> bool {
    entries.first().is_some_and(|entry| entry["command"].is_string())
}

/// Whether both values have the same type. `null` is like every type, because a value may be
/// optional.
fn has_same_type(left: &Value, right: &Value) -> bool {
    left.is_null()
        || right.is_null()
        || std::mem::discriminant(left) == std::mem::discriminant(right)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_and_changed_values_are_differences_and_new_ones_are_not() {
        let recorded = json!({"sets": [{"name": "main", "units": 5}], "leader": 1});
        let extended =
            json!({"sets": [{"name": "main", "units": 5, "new": 1}, {}], "leader": 1, "new": 2});
        assert_eq!(differences(&recorded, &extended), [""; 0]);
        let changed = json!({"sets": [{"name": "main", "units": 6}]});
        let expected = [".leader is missing", ".sets.units was 5 and is 6"];
        assert_eq!(differences(&recorded, &changed), expected);
        let changed = json!({"sets": [], "leader": 2});
        assert_eq!(differences(&recorded, &changed), [".sets had 1 elements and has 0"]);
        let changed = json!({"sets": recorded["sets"], "leader": "1"});
        assert_eq!(differences(&recorded, &changed), [".leader was 1 and is \"1\""]);
    }
}
