//! Runs the shell commands of the README and the manual, as if a reader pasted them into a shell in
//! an empty folder. They must do what the pages say.
//!
//! Only code blocks marked `sh` are run. Those marked `text` need systemd, Docker or other
//! machines.

use std::path::Path;
use std::process::Stdio;

use leasehold_cluster_tests::leasehold_program;
use leasehold_local_cluster::ports::reserve_port_block;
use tokio::process::Command;

/// The prefixes of blocks that are not run, each with the reason.
const SKIPPED_BLOCKS: [(&str, &str); 1] =
    [("make ", "builds programs, and runs tests, even this one")];
/// Pages that are not run, each with the reason.
const SKIPPED_PAGES: [(&str, &str); 1] = [(
    "troubleshooting.md",
    "its commands are for a broken cluster under systemd, on several machines",
)];
/// Pages whose commands begin in an empty folder.
const STANDALONE_PAGES: [&str; 6] = [
    "reference/configuration.md",
    "start/development-node.md",
    "operate/install.md",
    "vendor/license-node.md",
    "vendor/api.md",
    "operate/tenants.md",
];
const TUTORIAL: &str = "start/tutorial.md";
/// Pages whose commands continue with the three nodes of the tutorial.
const PAGES_AFTER_TUTORIAL: [&[&str]; 2] = [
    &["operate/membership.md", "operate/upgrade.md", "operate/security.md"],
    &["operate/sites.md"],
];
/// How the addresses on the pages begin. The test uses others, because this machine may use these
/// ports for something else.
const ADDRESS_PREFIXES: [&str; 2] = ["127.0.0.1:74", "127.0.0.1:75"];

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_readme_lead_to_a_license() {
    let (stdout, _) = run_pages(&["../README.md"]).await;
    // Finds the feature's row in the printed table, and returns its units in use.
    let in_use = |feature: &str| {
        let mut rows = stdout.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
        rows.find_map(|row| (row.len() > 5 && row[3] == feature).then(|| row[5].to_owned()))
    };
    assert_eq!(in_use("asr.tier1").as_deref(), Some("1"), "{stdout}");
    assert_eq!(in_use("tts.chris").as_deref(), Some("2"), "{stdout}");
    assert!(stdout.contains("checked in\n"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_leads_to_three_nodes_and_warns_of_day_60() {
    let (stdout, prefixes) = run_pages(&[TUTORIAL]).await;
    assert!(stdout.contains("stops granting after 60 days"), "`sign` says nothing: {stdout}");
    assert!(stdout.contains("stops granting licenses in 60 days"), "nor `install`: {stdout}");
    for (node, site) in [(1, "site-1"), (2, "site-2"), (3, "site-3")] {
        let endpoint_line = format!("  {}1{node} ({site})\n", prefixes[0]);
        assert!(stdout.contains(&endpoint_line), "engines don't learn node {node}: {stdout}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_about_members_and_security_work_after_the_tutorial() {
    let (stdout, _) = run_pages(&[&[TUTORIAL], PAGES_AFTER_TUTORIAL[0]].concat()).await;
    assert!(stdout.contains("node 4 removed\n"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_about_sites_work_after_the_tutorial() {
    let (stdout, _) = run_pages(&[&[TUTORIAL], PAGES_AFTER_TUTORIAL[1]].concat()).await;
    assert!(stdout.contains("set spare is active\n"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_other_pages_work_in_an_empty_folder() {
    for page in STANDALONE_PAGES {
        run_pages(&[page]).await;
    }
}

#[test]
fn every_page_with_commands_is_run_or_left_out_for_a_reason() {
    let mut paths = vec![docs_dir().to_owned()];
    while let Some(page) = paths.pop() {
        paths.extend(page.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        let name = page.strip_prefix(docs_dir()).unwrap().to_str().unwrap();
        if page.extension() != Some("md".as_ref())
            || command_blocks(&std::fs::read_to_string(&page).unwrap()).is_empty()
        {
            continue;
        }
        let is_known = name == TUTORIAL
            || STANDALONE_PAGES.contains(&name)
            || PAGES_AFTER_TUTORIAL.iter().any(|pages| pages.contains(&name))
            || SKIPPED_PAGES.iter().any(|(page, _)| *page == name);
        assert!(is_known, "no test runs the commands of {name}");
    }
}

/// Runs the commands of these pages in one shell, block after block. Returns their standard output
/// followed by their standard error, and the address prefixes that replaced [`ADDRESS_PREFIXES`].
async fn run_pages(pages: &[&str]) -> (String, [String; 2]) {
    let home = tempfile::tempdir().unwrap();
    let programs = leasehold_program().parent().unwrap().display().to_string();
    let path = std::env::var("PATH").unwrap();
    let texts = pages.iter().map(|page| std::fs::read_to_string(docs_dir().join(page)).unwrap());
    let commands: String = texts.flat_map(|text| command_blocks(&text)).collect();
    // The development node's ports are not on the pages, because they are its default.
    let commands = commands.replace("serve --dev &", "serve --dev --listen 127.0.0.1:7400 &");
    let mut script = format!("trap 'jobs -p | xargs -r kill' EXIT\n{commands}");
    let prefixes = ADDRESS_PREFIXES.map(|address| {
        let free_prefix = format!("127.0.0.1:{}", reserve_port_block().unwrap() / 100);
        script = script.replace(address, &free_prefix);
        free_prefix
    });
    // `timeout` also ends the nodes, which are in its process group.
    let mut shell = Command::new("timeout");
    shell.args(["180", "bash", "-euo", "pipefail", "-c", &script]);
    // The addresses that commands use unless others are given.
    shell.env("LEASEHOLD_ENGINES", format!("{}00", prefixes[0]));
    shell.env("LEASEHOLD_ADMIN", format!("{}01", prefixes[0]));
    shell.current_dir(&home).env("HOME", home.path()).stdin(Stdio::null());
    let output = shell.env("PATH", format!("{programs}:{path}")).output().await.unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{script}\n{stdout}\n{stderr}");
    (stdout + &stderr, prefixes)
}

fn docs_dir() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs"))
}

/// The blocks of commands on a page, without the indentation that they have in lists.
fn command_blocks(page: &str) -> Vec<String> {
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
