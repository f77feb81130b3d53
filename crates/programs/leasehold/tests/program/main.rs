//! End-to-end tests that run the `leasehold` binary as a child process, and check its exit code,
//! its output, and the files and processes that it leaves behind.
#![allow(clippy::unwrap_used)] // clippy.toml allows it in tests, but not in their helpers.

mod development;
mod licensed_command;
mod policy;
mod setup;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

const PROGRAM: &str = env!("CARGO_BIN_EXE_leasehold");

/// Runs the program without the `LEASEHOLD_*` variables of the developer's shell.
fn run(arguments: &[&str]) -> Output {
    program().args(arguments).output().unwrap()
}

fn program() -> Command {
    let mut command = Command::new(PROGRAM);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("LEASEHOLD_")) {
        command.env_remove(name);
    }
    command.env("XDG_STATE_HOME", env!("CARGO_TARGET_TMPDIR"));
    command
}

/// Asserts that a command exits with `code`, and that its standard error has each expected text.
fn assert_refused(arguments: &[&str], code: i32, expected_texts: &[&str]) {
    let output = run(arguments);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {error}");
    for expected in expected_texts {
        assert!(error.contains(expected), "{arguments:?} does not say `{expected}`: {error}");
    }
}

#[test]
fn a_mistyped_address_or_option_is_named() {
    assert_refused(&["status", "--admin=127.0.0.1:74o1"], 2, &["127.0.0.1:74o1"]);
    assert_refused(&["status", "--admin=http://127.0.0.1:1"], 2, &["Leave out `http://`"]);
    assert_refused(&["status", "--json"], 2, &["--output json"]);
}

#[test]
fn a_tilde_in_a_variable_is_the_home_directory_or_is_explained() {
    for (path, expected) in [("~/a.pem", "/nowhere/a.pem"), ("~bob/a.pem", "~ is not expanded")] {
        for arguments in [["status", "--admin=127.0.0.1:1"], ["health", "--engines=127.0.0.1:1"]] {
            let files =
                ["LEASEHOLD_CA", "LEASEHOLD_CERT", "LEASEHOLD_KEY"].map(|name| (name, path));
            let output = program().args(arguments).env("HOME", "/nowhere").envs(files).output();
            let error = String::from_utf8(output.unwrap().stderr).unwrap();
            assert!(error.contains(expected), "{arguments:?}: {error}");
        }
    }
}

#[test]
fn a_command_that_fails_has_the_right_exit_code_and_names_the_cause() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name).display().to_string();
    std::fs::write(path_of("bad.toml"), "[node]\nid = 1\nsitee = \"east\"\n").unwrap();
    assert_refused(
        &["serve", "--config", &path_of("none.toml")],
        1,
        &["none.toml", "check the path"],
    );
    assert_refused(
        &["serve", "--config", &path_of("bad.toml")],
        1,
        &["bad.toml", "sitee", "line 3"],
    );
    assert_refused(&["serve"], 2, &["--config", "--dev"]);
    let options = ["--ca", "--plain-text"];
    assert_refused(&["status", "--admin", "127.0.0.1:1"], 2, &["serve --dev", "--ca"]);
    assert_refused(&["checkout", "cpa", "--engines", "east.example:7400"], 2, &options);
    let closed_port = ["status", "--plain-text", "--admin", "127.0.0.1:1"];
    assert_refused(&closed_port, 3, &["127.0.0.1:1", "does the node run"]);
    let closed_port = ["checkout", "cpa", "--plain-text", "--engines", "127.0.0.1:1"];
    assert_refused(&closed_port, 3, &["127.0.0.1:1", "engines' port"]);
    assert_refused(&["status", "--plain-text", "--admin", "here:"], 2, &["`here:`"]);
}

/// Whether a limit is met depends on the machine, so only `make bench` requires that.
#[test]
#[ignore = "computes for long: make system-test"]
fn bench_measures_node_and_echo_and_its_exit_code_follows_the_limits() {
    let output = run(&["bench", "--rounds=1", "--seconds=1", "--concurrency=4", "--output=json"]);
    let error = String::from_utf8_lossy(&output.stderr);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect(&error);
    for (run, side) in (0..3).flat_map(|run| [(run, "node"), (run, "echo")]) {
        for figure in ["checkouts_per_s", "cpu_us", "p50_us", "max_us"] {
            let measured = report["runs"][run][side][figure].as_f64();
            assert!(measured > Some(0.0), "{figure} of the {side} in run {run}: {report}");
        }
    }
    assert!(report["beside_crowd"]["p50_us"].as_f64() > Some(0.0), "{report}");
    let targets = report["targets"].as_array().unwrap();
    assert_eq!(targets.len(), 4, "{report}");
    let has_missed = targets.iter().any(|target| target["met"] != true);
    assert_eq!(output.status.code(), Some(has_missed.into()), "{report}");
}

#[test]
fn certs_dev_overwrites_no_files() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("certs").display().to_string();
    let output = run(&["certs", "dev", "--out", &out, "--node", "east-1", "--output", "json"]);
    assert!(output.status.success());
    let written: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(written["schema"], 1);
    assert_eq!(written["names"], serde_json::json!(["ca", "admin", "engine", "east-1"]));
    assert_refused(&["certs", "dev", "--out", &out, "--node", "east-1"], 1, &["exists"]);
}

/// The command made such certificates in its first release.
#[test]
fn certs_dev_makes_two_certificates_for_one_node_and_warns() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().display().to_string();
    let output = run(&["certs", "dev", "--out", &out, "--node", "a,1=b"]);
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("a and b both have the id 1"));
    assert!(directory.path().join("a.pem").exists() && directory.path().join("b.pem").exists());
}

#[test]
fn an_interrupted_demo_leaves_nothing_behind() {
    let directory = tempfile::tempdir().unwrap();
    let mut demo = Command::new(PROGRAM)
        .args(["demo", "--engines", "2"])
        .env("TMPDIR", directory.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines();
    let first_grant =
        lines.by_ref().find(|line| line.as_ref().unwrap().contains("first checkout is granted"));
    assert!(first_grant.is_some(), "the demo ended before its cluster granted a license");
    let nodes = node_process_ids(directory.path());
    assert_eq!(nodes.len(), 3);
    interrupt(&demo);
    assert_eq!(demo.wait().unwrap().code(), Some(130));
    assert_eq!(directory.path().read_dir().unwrap().count(), 0, "files were left");
    let survivors: Vec<&String> =
        nodes.iter().filter(|node| Path::new("/proc").join(node).exists()).collect();
    assert!(survivors.is_empty(), "nodes were left running: {survivors:?}");
    assert!(lines.any(|line| line.unwrap().starts_with("Interrupted")));
}

fn interrupt(child: &Child) {
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
}

/// Returns the ids of the processes that run nodes whose files are in `directory`.
fn node_process_ids(directory: &Path) -> Vec<String> {
    let directory = directory.to_str().unwrap();
    let processes = Path::new("/proc").read_dir().unwrap().map(Result::unwrap);
    let ids = processes.map(|entry| entry.file_name().into_string().unwrap());
    let is_node = |id: &String| {
        let line = std::fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);
        line.contains("leasehold\0serve\0") && line.contains(directory)
    };
    ids.filter(is_node).collect()
}
