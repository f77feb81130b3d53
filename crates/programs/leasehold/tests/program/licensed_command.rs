//! `leasehold run` at a development node with one unit.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::development::{DevelopmentNode, json_of};
use crate::{PROGRAM, assert_refused, program, run};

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
    assert_billed(&node, 321);
}

/// At SIGTERM, it waits for its input to end, and reports work.
const ENGINE: &str = r#"
    stop() { echo stopping; cat; echo cpa cpa_results=5 > "$LEASEHOLD_WORK"; exit; }
    trap stop TERM; sleep 600 & echo started; wait"#;

fn start_with_output(command: &mut Command) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    (child, lines)
}

fn assert_billed(node: &DevelopmentNode, cpa_results: u64) {
    let totals = run(&["usage", "totals", "--csv", "--admin", node.address("admin")]);
    let expected = format!("cpa_results,{cpa_results},");
    assert!(String::from_utf8_lossy(&totals.stdout).contains(&expected), "{totals:?}");
}

fn assert_job_ends_before_its_unit_is_free(
    script: &str,
    stop: impl Fn(&DevelopmentNode, Pid),
    code: Option<i32>,
) {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let mut command = licensed(&node, &[], script);
    let (mut holder, mut lines) = start_with_output(command.env("ENGINE", ENGINE).process_group(0));
    assert_eq!(lines.next().unwrap().unwrap(), "started");
    stop(&node, Pid::from_child(&holder));
    assert_eq!(lines.next().unwrap().unwrap(), "stopping");
    assert_eq!(licensed(&node, &[], "true").status().unwrap().code(), Some(75));
    assert_eq!(holder.wait().unwrap().code(), code);
    // The output ends only when `sleep` and the supervisor have ended, too.
    assert!(lines.next().is_none());
    assert!(licensed(&node, &[], "true").status().unwrap().success());
    assert_billed(&node, 5);
}

fn evict(node: &DevelopmentNode) {
    json_of(&["evict", "--feature=cpa", "--reason=test", "--admin", node.address("admin")]);
}

const IN_A_SHELL: &str = r#"sh -c "$ENGINE"; true"#;
/// As under `su -c`.
const IN_ANOTHER_SESSION: &str = r#"setsid sh -c "$ENGINE"; true"#;

#[test]
fn a_stopped_job_ends_whole_before_its_unit_is_free() {
    for script in [IN_A_SHELL, IN_ANOTHER_SESSION] {
        let stop = |_: &_, holder| kill_process(holder, Signal::TERM).unwrap();
        assert_job_ends_before_its_unit_is_free(script, stop, Some(143));
    }
}

#[test]
fn an_evicted_job_ends_whole_before_its_unit_is_free() {
    assert_job_ends_before_its_unit_is_free(IN_A_SHELL, |node, _| evict(node), Some(143));
}

#[test]
fn the_job_of_a_killed_process_group_ends_whole_before_its_unit_is_free() {
    let kill = |_: &_, holder| kill_process_group(holder, Signal::KILL).unwrap();
    assert_job_ends_before_its_unit_is_free(IN_ANOTHER_SESSION, kill, None);
}

#[test]
fn the_job_is_killed_if_its_supervisor_is() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let script = "setsid sh -c 'sleep 600; true' & kill -KILL $PPID; sleep 600";
    // The output ends only when all of them have ended.
    let output = licensed(&node, &[], script).output().unwrap();
    assert_eq!(output.status.code(), Some(137), "{output:?}");
}

#[test]
fn the_command_is_killed_if_launcher_and_supervisor_are() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let script = "trap '' TERM; read -r _ _ _ launcher _ < /proc/$PPID/stat
        kill -KILL $launcher $PPID; exec sh -c 'sleep 5 >&- 2>&-; echo survived'";
    let output = licensed(&node, &[], script).output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..]), (None, &b""[..]));
}

#[test]
#[ignore = "waits until a license expires: make system-test"]
fn a_job_that_ignores_its_eviction_is_killed_before_its_unit_is_free() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    // It also fills the pipe of its errors, which the test never reads.
    let script = "trap '' TERM; setsid sh -c 'echo $$; exec yes >&2'; true";
    let (holder, mut lines) =
        start_with_output(licensed(&node, &[], script).stderr(Stdio::piped()));
    let engine = lines.next().unwrap().unwrap();
    evict(&node);
    let mut successor = licensed(&node, &["--wait-ms=90000"], &format!("[ ! -e /proc/{engine} ]"));
    assert!(successor.status().unwrap().success());
    assert_eq!(exit_code(holder), Some(137));
}

#[test]
fn a_background_process_keeps_the_license_and_a_daemon_does_not() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    for (script, notice) in [("cat", "is held for cat"), ("setsid cat", "without a license: cat")] {
        let mut command = licensed(&node, &[], &format!("exec 3<&0; {script} <&3 &"));
        let (mut holder, mut lines) = start_with_output(command.stderr(Stdio::piped()));
        let mut printed =
            BufReader::new(holder.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
        let printed = printed.find(|line| line.contains("the command has ended")).unwrap();
        assert!(printed.contains(notice), "{printed}");
        let mut input = holder.stdin.take().unwrap();
        if script == "cat" {
            assert_eq!(licensed(&node, &[], "true").status().unwrap().code(), Some(75));
        } else {
            assert!(holder.wait().unwrap().success());
        }
        writeln!(input, "still here").unwrap();
        assert_eq!(lines.next().unwrap().unwrap(), "still here");
        drop(input);
        assert!(holder.wait().unwrap().success());
    }
}

#[test]
fn a_script_without_interpreter_runs_without_a_writable_folder_and_with_sigchld_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    // A shell writes the script: a file that this process had open could be busy.
    let caller = r#"
        echo 'echo cpa cpa_results=$1 > "$LEASEHOLD_WORK"; exit 4' > job; chmod +x job
        TMPDIR=/nowhere exec env --ignore-signal=CHLD "$0" run cpa --engines "$1" -- ./job 8"#;
    let mut command = Command::new("sh");
    command.args(["-c", caller, PROGRAM, node.address("engines")]).current_dir(folder.path());
    let status = command.env_clear().env("PATH", "/usr/bin:/bin").status().unwrap();
    assert_eq!(status.code(), Some(4));
    assert_billed(&node, 8);
}

#[test]
fn a_wrong_site_or_port_is_named_and_a_silent_address_is_not_awaited() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let engines = format!("--engines={},{}", silent.local_addr().unwrap(), node.address("engines"));
    let output = run(&["run", "cpa", "--plain-text", &engines, "--site=dev", "--", "true"]);
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let mistyped = ["run", "cpa", "--engines", node.address("engines"), "--site=dve", "--", "true"];
    assert_refused(&mistyped, 0, &["site `dve`", "are dev"]);
    assert_refused(
        &["checkout", "cpa", "--engines", node.address("admin")],
        2,
        &["operators' port"],
    );
    assert_refused(&["status", "--admin", node.address("engines")], 2, &["engines' port"]);
}

#[test]
fn a_command_keeps_its_options_and_inherits_what_it_would_without_a_license() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features", "cpa=1"]);
    let profile = format!("[dev]\nengines = '{}'\nplain_text = true", node.address("engines"));
    std::fs::create_dir(folder.path().join("leasehold")).unwrap();
    std::fs::write(folder.path().join("leasehold/profiles.toml"), profile).unwrap();
    let systemd = UnixDatagram::bind(folder.path().join("notify")).unwrap();
    let script = r#"kill -PIPE $$; echo "$@"; python3 -c 'import os, socket
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"MAINPID=1\nREADY=1", os.environ["NOTIFY_SOCKET"])'; cat"#;
    let mut command = Command::new("env");
    command.args(["--ignore-signal=PIPE", PROGRAM, "run", "cpa", "--profile=dev", "--"]);
    command.args(["sh", "-c", script, "engine", "--engines", "4", "--profile=x"]);
    command.env_clear().env("PATH", "/usr/bin:/bin").env("XDG_CONFIG_HOME", folder.path());
    let (mut holder, mut lines) =
        start_with_output(command.env("NOTIFY_SOCKET", folder.path().join("notify")));
    assert_eq!(lines.next().unwrap().unwrap(), "--engines 4 --profile=x");
    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
    assert!(holder.wait().unwrap().success());
}

#[test]
fn a_short_lifetime_reaches_engines_and_an_optional_denial_harms_no_caller() {
    let folder = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(folder.path(), &["--features=cpa=1", "--lifetime=20s"]);
    let granted = json_of(&["checkout", "cpa", "--engines", node.address("engines")]);
    assert_eq!(granted["answer"]["granted"]["valid_for_ms"], 20_000, "{granted}");
    assert_eq!(licensed(&node, &["--optional"], "true").status().unwrap().code(), Some(75));
    let denials = run(&["denials", "--admin", node.address("admin")]);
    assert!(String::from_utf8_lossy(&denials.stdout).contains("had a fallback"), "{denials:?}");
}
