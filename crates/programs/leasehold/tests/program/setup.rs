//! `leasehold setup`, and what scripts see without a cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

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

/// A folder with three hosts, at whose addresses nothing listens.
fn first_run() -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("key.pem"), VENDOR_KEY).unwrap();
    let first = "127.77.0.3=east 127.77.0.2=west 127.77.0.9=central,witness --trust key.pem";
    let runs = [&format!("{first} --dry-run"), first, first].map(|line| setup(home.path(), line));
    assert_eq!(runs.map(|result| result["changed"] == true), [false, true, false]);
    home
}

fn setup(home: &Path, line: &str) -> Value {
    let (code, text) = run_in(home, &format!("setup {line} --output json"));
    assert_eq!(code, 0, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// Each file with its content.
fn snapshot(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = |path: PathBuf| {
        if path.is_dir() {
            snapshot(&path)
        } else {
            [(path.clone(), fs::read(path).unwrap())].into()
        }
    };
    paths.flat_map(files).collect()
}

#[test]
fn hosts_and_fleets_come_and_go_and_edits_stay() {
    let home = first_run();
    let home = home.path();
    let read = |file: &str| fs::read_to_string(home.join(file)).unwrap();
    let edited = "cluster/nodes/127.77.0.2/node.toml";
    fs::write(
        home.join(edited),
        read(edited).replace(":7400", ":8400").replace("members = [", "members = ['own:1', "),
    )
    .unwrap();
    setup(home, "--fleet ivr");
    let result =
        setup(home, "127.77.0.1=east --remove 127.77.0.3 --remove 127.77.0.9 127.77.0.9=north");
    let removals = ["east-1", "central-1"]
        .map(|node| format!("leasehold node remove {node} --profile production"));
    assert_eq!(result["commands"], Value::from(removals.to_vec()));

    assert!(
        read(edited).contains(r#"["own:1", "127.77.0.2", "127.77.0.9", "127.77.0.1"]"#),
        "{}",
        read(edited)
    );
    assert!(
        read("cluster/nodes/127.77.0.1/node.toml").contains("east-2")
            && !home.join("cluster/nodes/127.77.0.3").exists()
    );
    for folder in ["cluster/engine", "cluster/fleets/ivr"] {
        let engine = ClientConfig::from_folder(home.join(folder), "east").unwrap();
        let nodes =
            engine.endpoints.iter().map(|node| format!("{} {}", node.host_and_port(), node.site));
        assert_eq!(
            Vec::from_iter(nodes),
            ["127.77.0.2:8400 west", "127.77.0.1:7400 east", "127.77.0.9:7400 north"]
        );
    }
    for file in ["cluster/prometheus/targets.yml", ".config/leasehold/profiles.toml"] {
        assert!(
            read(file).contains("127.77.0.1:") && !read(file).contains("127.77.0.3:"),
            "{}",
            read(file)
        );
    }
    let revocation = setup(home, "--remove ivr")["commands"][0].to_string();
    assert!(revocation.contains("certs revoke") && !home.join("cluster/fleets/ivr").exists());
}

#[test]
fn a_certificate_of_the_former_authority_is_issued_again() {
    let home = first_run();
    let certificates = ["cluster/engine/engine.pem", "cluster/prometheus/certs/prometheus.pem"];
    let before = certificates.map(|file| fs::read(home.path().join(file)).unwrap());
    for step in ["add", "switch"] {
        let (code, text) = run_in(
            home.path(),
            &format!("certs rotate {step} --clients --offline --admin 127.77.0.2:1 --plain-text"),
        );
        assert_eq!(code, 0, "{text}");
    }
    for (file, before) in certificates.iter().zip(before) {
        assert_ne!(fs::read(home.path().join(file)).unwrap(), before, "{file}");
    }
    assert_eq!(setup(home.path(), "--dry-run")["files"], Value::Array(Vec::new()));
}

#[test]
fn a_mistake_is_refused_with_its_cause_and_changes_no_file() {
    let home = first_run();
    let home = home.path();
    fs::write(
        home.join("other.pem"),
        VENDOR_KEY.replace(
            "Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE",
            "6kpsY+KcUgq+9VB7Ey7F+ZVHdq6+vnuSQh7qaRRG0iw",
        ),
    )
    .unwrap();
    let is_refused = |line: &str, cause: &str| {
        let before = snapshot(home);
        let (code, text) = run_in(home, &format!("setup {line}"));
        assert!(code > 0 && text.contains(cause) && snapshot(home) == before, "{line}: {text}");
    };
    for (line, cause) in [
        ("--out new a=east", "give --trust"),
        ("--out new a=east --trust missing.pem", "missing.pem"),
        ("--out new --trust key.pem east=10.0.0.1", "names the site first"),
        ("--out new --trust key.pem 127.77.0.5=east", "is for another cluster"),
        ("a=east,b=west", "a space between"),
        ("a:7402=east", "without a port"),
        ("../a=east", "expected a host"),
        ("10.9.0.011=east", "leading zeros"),
        ("10.0.0.256=east", "up to 255"),
        ("0.0.0.0=east", "one machine"),
        ("c.example=witness", "SITE,witness"),
        ("c.example=east", "loopback"),
        ("127.77.0.2=east", "--remove 127.77.0.2"),
        ("--profile staging 127.77.0.5=east", "--out"),
        ("--trust other.pem 127.77.0.5=east", "--out"),
        ("--remove 127.77.0.4", "but 127.77.0.3"),
        ("--remove 127.77.0.2 --remove 127.77.0.3", "a witness grants nothing"),
    ] {
        is_refused(line, cause);
    }
    let [file, copy] =
        ["", ".bak"].map(|end| home.join(format!("cluster/nodes/127.77.0.2{end}/node.toml")));
    fs::create_dir(copy.parent().unwrap()).unwrap();
    fs::copy(&file, &copy).unwrap();
    is_refused("--fleet ivr", "are both for 127.77.0.2:7402");
    fs::rename(&copy, &file).unwrap();
    fs::write(&file, fs::read_to_string(&file).unwrap() + "typo = 1").unwrap();
    is_refused("--fleet ivr", "typo");
}

#[test]
fn variables_that_name_a_profile_and_other_nodes_are_refused() {
    let home = first_run();
    for (command, variable) in [("status", "LEASEHOLD_ADMIN"), ("health", "LEASEHOLD_ENGINES")] {
        let mut program = program();
        program.arg(command).env("HOME", home.path()).env_remove("XDG_CONFIG_HOME");
        let output = program
            .env("LEASEHOLD_PROFILE", "production")
            .env(variable, "127.77.0.7:1")
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8(output.stderr).unwrap().contains(variable));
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
