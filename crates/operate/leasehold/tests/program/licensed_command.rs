//! `leasehold run` at a development node with one unit.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::development::{DevelopmentNode, json_of};
use crate::{assert_refused, program, run};

fn licensed(node: &DevelopmentNode, options: &[&str], script: &str) -> Command {
    let mut command = program();
    command.args(["run", "cpa", "--engines", node.address("engines")]).args(options);
    command.args(["--", "sh", "-c", script]);
    command
}

/// Starts a command that runs until it gets a signal, or its input ends.
fn start_holder(node: &DevelopmentNode) -> Child {
    let mut command = licensed(node, &[], "echo started; exec cat");
    let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(holder.stdout.as_mut().unwrap()).lines().next();
    assert_eq!(line.unwrap().unwrap(), "started");
    holder
}

fn exit_code(mut holder: Child) -> Option<i32> {
    // `wait` would close it.
    let _input = holder.stdin.take();
    holder.wait().unwrap().code()
}

#[test]
fn a_command_runs_only_with_a_license_and_its_signals_and_status_pass_through() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let missing = ["run", "cpa", "--engines", node.address("engines"), "--", "/nowhere"];
    assert_refused(&missing, 127, &["/nowhere can't be started"]);

    let holder = start_holder(&node);
    let denied = licensed(&node, &[], "echo started").output().unwrap();
    assert_eq!((denied.status.code(), &denied.stdout[..]), (Some(75), &b""[..]));
    let waiter = licensed(&node, &["--wait-ms=90000", "--site=dev"], "exit 7").spawn().unwrap();
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    assert_eq!([holder, waiter].map(exit_code), [Some(143), Some(7)]);
}

#[test]
fn lines_of_work_are_billed_and_each_mistake_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let script = r#"
        printf 'cpa cpa_results=300\r\n\ncpa 5\nasr recognitions=1\n%5000s\n' x > "$LEASEHOLD_WORK"
        printf 'cpa\tcpa_results=21' >> "$LEASEHOLD_WORK""#;
    let output = licensed(&node, &[], script).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let named: Vec<u8> = (1..8).filter(|line| errors.contains(&format!("line {line} "))).collect();
    assert_eq!((output.status.code(), named), (Some(0), vec![3, 4, 5]), "{errors}");
    let totals = run(&["usage", "totals", "--csv", "--admin", node.address("admin")]);
    assert!(String::from_utf8_lossy(&totals.stdout).contains("cpa_results,321,"), "{totals:?}");
}

#[test]
fn an_evicted_command_is_terminated() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let holder = start_holder(&node);
    json_of(&["evict", "--feature=cpa", "--reason=test", "--admin", node.address("admin")]);
    assert_eq!(exit_code(holder), Some(143));
}
