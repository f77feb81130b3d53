//! Data-driven tests. Each text file in `scenarios/` is a script that drives a whole cluster (the
//! ledger, the leader's allocator, each node's grantor) and its engines in one process, on one
//! manual clock. Lines that begin with `=>` are the expected output.
//!
//! `UPDATE=1 cargo test -p leasehold-machines --test machines scenarios` writes the real output into
//! the files. Review the diff like code. `scenario/script.rs` lists the commands.

use std::fs;
use std::path::{Path, PathBuf};

use crate::scenario::script;

#[test]
fn each_scenario_prints_what_its_file_expects() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let mut files: Vec<PathBuf> =
        fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "no scenario in {}", folder.display());
    let is_update = std::env::var_os("UPDATE").is_some();
    let mut failures = Vec::new();
    for file in files {
        let expected = fs::read_to_string(&file).unwrap();
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        let actual = script::play(&name, &expected);
        if actual == expected {
            continue;
        }
        if is_update {
            fs::write(&file, actual).unwrap();
        } else {
            failures.push(first_difference(&name, &expected, &actual));
        }
    }
    assert!(
        failures.is_empty(),
        "{}\nif the new output is right, run again with UPDATE=1 and review the diff",
        failures.join("\n")
    );
}

fn first_difference(name: &str, expected: &str, actual: &str) -> String {
    let padding = || std::iter::repeat("(end)");
    let lines = expected.lines().chain(padding()).zip(actual.lines().chain(padding()));
    let differing = lines.enumerate().find(|(_, (expected, actual))| expected != actual);
    let (index, (expected, actual)) = differing.expect("the texts differ");
    format!("{name}:{}\n  expected: {expected}\n  actual:   {actual}", index + 1)
}
