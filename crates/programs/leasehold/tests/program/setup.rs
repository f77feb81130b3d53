//! `leasehold setup`, and what scripts see without a cluster.

use std::fs;
use std::path::Path;

use leasehold_client::ClientConfig;
use serde_json::Value;

use crate::{program, run};

const VENDOR_KEY: &str = "-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=
-----END PUBLIC KEY-----
";

/// The exit code, and standard output or else standard error.
fn run_in(home: &Path, line: &str) -> (i32, String) {
    let mut command = program();
    command.args(line.split(' ')).current_dir(home).env("HOME", home).env_remove("XDG_CONFIG_HOME");
    let output = command.output().unwrap();
    let text = if output.status.success() { output.stdout } else { output.stderr };
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

#[test]
fn a_second_run_changes_nothing_and_a_new_host_joins_the_list_of_the_others() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let changed = |hosts: &str| {
        let (code, text) = run_in(home, &format!("setup {hosts} --output json"));
        assert_eq!(code, 0, "{text}");
        serde_json::from_str::<Value>(&text).unwrap()["changed"] == true
    };
    fs::write(home.join("root.public.pem"), VENDOR_KEY).unwrap();
    let first = "c.example=east b.example=west 10.0.0.3=central,witness --trust root.public.pem";
    assert_eq!(
        [changed(&format!("{first} --dry-run")), changed(first), changed(first)],
        [false, true, false]
    );

    let edited = home.join("cluster/nodes/b.example/node.toml");
    fs::write(&edited, fs::read_to_string(&edited).unwrap() + "\n[log]\nlevel = \"debug\"\n")
        .unwrap();
    assert!(changed("a.example=east"));
    for host in ["a.example", "b.example", "10.0.0.3"] {
        let (code, text) = run_in(home, &format!("config check cluster/nodes/{host}/node.toml"));
        assert!(
            code == 0
                && text.contains("c.example:7402\", \"b.example:7402\", \"10.0.0.3:7402\", \"a.ex"),
            "{text}"
        );
    }
    let engine = ClientConfig::from_folder(home.join("cluster/engine"), "east").unwrap();
    let nodes =
        engine.endpoints.iter().map(|node| format!("{} {}", node.host_and_port(), node.site));
    assert_eq!(
        Vec::from_iter(nodes),
        ["c.example:7400 east", "b.example:7400 west", "a.example:7400 east"]
    );
    assert!(fs::read_to_string(edited).unwrap().contains("debug"));
    assert!(
        fs::read_to_string(home.join("cluster/prometheus/targets.yml"))
            .unwrap()
            .contains("a.example:7403")
    );
}

#[test]
fn a_mistake_in_the_hosts_or_the_key_leaves_no_file() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("key.pem"), VENDOR_KEY).unwrap();
    for (line, expected) in [
        ("a=east", "give --trust"),
        ("a=east --trust missing.pem", "missing.pem"),
        ("a=east,b=west --trust key.pem", "a space between"),
        ("a:7402=east --trust key.pem", "without a port"),
        ("../a=east --trust key.pem", "expected a host"),
        ("a=east a=west --trust key.pem", "in site east"),
    ] {
        let (code, text) = run_in(home.path(), &format!("setup {line}"));
        assert!(code > 0 && text.contains(expected), "{line}: {text}");
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "{line}");
    }
}

#[test]
fn a_check_is_critical_in_its_first_line_if_no_node_answers_and_unknown_after_a_typo() {
    assert_eq!(run(&["status", "--check", "--typo"]).status.code(), Some(3));
    let output = tempfile::NamedTempFile::new().unwrap();
    let file = || output.as_file().try_clone().unwrap();
    let line = ["status", "--check", "--plain-text", "--admin=127.0.0.1:1,127.0.0.1:2"];
    let status = program().args(line).stdout(file()).stderr(file()).status().unwrap();
    let text = fs::read_to_string(output.path()).unwrap();
    assert!(text.starts_with("LEASEHOLD CRITICAL") && text.contains("trying"), "{text}");
    assert_eq!(status.code(), Some(2));
}
