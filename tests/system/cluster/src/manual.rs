//! Runs the shell commands of the README and the manual, as if a reader pasted them into a shell in
//! an empty folder.
//!
//! Only code blocks marked `sh` are run. Those marked `text` need systemd, Docker or other
//! machines.

use std::path::Path;
use std::process::Stdio;

use leasehold_local_cluster::ports::reserve_port_block;
use tokio::process::Command;

use crate::process::leasehold_program;

/// The prefixes of blocks that are not run, each with the reason.
const SKIPPED_BLOCKS: [(&str, &str); 1] =
    [("make ", "builds programs, and runs tests, even this one")];
/// How the addresses on the pages begin. The test uses others, because this machine may use these
/// ports for something else.
const ADDRESS_PREFIXES: [&str; 2] = ["127.0.0.1:74", "127.0.0.1:75"];
/// The tutorial's hosts are this and one more digit. Their ports are fixed, so each test has its own hosts.
const HOST_PREFIX: &str = "127.0.0.1";

/// Runs the commands of these pages in one shell, block after block. Returns their standard output
/// followed by their standard error, and the prefix that replaced that of the tutorial's hosts.
///
/// # Panics
/// If a command fails.
pub async fn run_pages(pages: &[&str]) -> (String, String) {
    let home = tempfile::tempdir().expect("a temporary directory");
    let programs = leasehold_program().parent().expect("a folder").display().to_string();
    let path = std::env::var("PATH").expect("a PATH");
    let texts =
        pages.iter().map(|page| std::fs::read_to_string(docs_dir().join(page)).expect("a page"));
    let commands: String = texts.flat_map(|text| command_blocks(&text)).collect();
    // The development node's ports are not on the pages, because they are its default.
    let commands = commands.replace("serve --dev &", "serve --dev --listen 127.0.0.1:7400 &");
    // A reader has not set these, and beside a profile they are refused.
    let commands = commands.replace(
        "export LEASEHOLD_PROFILE=",
        "unset LEASEHOLD_ENGINES LEASEHOLD_ADMIN; export LEASEHOLD_PROFILE=",
    );
    // This must be the shell's own `kill`, because a minimal system has no such program.
    let mut script = format!("trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{commands}");
    let blocks = ADDRESS_PREFIXES.map(|_| reserve_port_block().expect("free ports") / 100);
    let prefixes = blocks.map(|block| format!("127.0.0.1:{block}"));
    for (address, free_prefix) in ADDRESS_PREFIXES.iter().zip(&prefixes) {
        script = script.replace(address, free_prefix);
    }
    let host_prefix = format!("127.{}.{}.1", 100 + blocks[0] / 256, blocks[0] % 256);
    for digit in 1..=9 {
        script = script.replace(&format!("{HOST_PREFIX}{digit}"), &format!("{host_prefix}{digit}"));
    }
    // `timeout` also ends the nodes, which are in its process group.
    let mut shell = Command::new("timeout");
    shell.args(["180", "bash", "-euo", "pipefail", "-c", &script]);
    // A reader begins without the settings of another cluster.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("LEASEHOLD_")) {
        shell.env_remove(name);
    }
    shell.env_remove("XDG_CONFIG_HOME").env("no_proxy", "*");
    // The addresses that commands use unless others are given.
    shell.env("LEASEHOLD_ENGINES", format!("{}00", prefixes[0]));
    shell.env("LEASEHOLD_ADMIN", format!("{}01", prefixes[0]));
    shell.current_dir(&home).env("HOME", home.path()).stdin(Stdio::null());
    let output = shell.env("PATH", format!("{programs}:{path}")).output().await.expect("a shell");
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    assert!(output.status.success(), "{script}\n{stdout}\n{stderr}");
    (stdout + &stderr, host_prefix)
}

#[must_use]
pub fn docs_dir() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs"))
}

/// The blocks of commands on a page, without the indentation that they have in lists.
#[must_use]
pub fn command_blocks(page: &str) -> Vec<String> {
    // `indentation` is `Some` inside a block.
    let mut blocks = Vec::new();
    let mut indentation = None;
    for line in page.lines() {
        let text = line.trim_start();
        let spaces = line.len() - line.trim_start().len();
        match indentation {
            None if text == "```sh" => {
                indentation = Some(spaces);
                blocks.push(String::new());
            }
            None => {}
            Some(_) if text == "```" => indentation = None,
            Some(depth) => {
                let block = blocks.last_mut().expect("a block has begun");
                *block += line.get(depth.min(spaces)..).unwrap_or_default();
                block.push('\n');
            }
        }
    }
    blocks.retain(|block| !SKIPPED_BLOCKS.iter().any(|(prefix, _)| block.starts_with(prefix)));
    blocks
}
