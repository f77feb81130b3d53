//! The commands of the README and the manual, pasted into a shell in an empty folder, do what the
//! pages say. Only blocks marked `sh` are run. Those marked `text` need systemd, Docker or other
//! machines.

use std::path::Path;
use std::process::Stdio;

use leasehold_cluster_tests::leasehold_program;
use leasehold_local_cluster::ports::reserve_port_block;
use tokio::process::Command;

/// Blocks that begin with this are not run, for this reason.
const SKIPPED_BLOCKS: [(&str, &str); 1] =
    [("make ", "builds programs, and runs tests, even this one")];
/// Pages that are not run, for this reason.
const SKIPPED_PAGES: [(&str, &str); 2] = [
    (
        "troubleshooting.md",
        "its commands are for a broken cluster under systemd, on several machines",
    ),
    ("writing.md", "has no commands"),
];
/// Pages whose commands begin in an empty folder.
const STANDALONE_PAGES: [&str; 3] = ["configuration.md", "install.md", "license-node.md"];
/// Pages whose commands continue with the three nodes of the README.
const PAGES_AFTER_README: [&[&str]; 2] =
    [&["membership.md", "upgrade.md", "security.md"], &["sites.md"]];
/// How the addresses on the pages begin. The test uses others, because this machine may use these
/// ports for something else.
const ADDRESS_PREFIXES: [&str; 2] = ["127.0.0.1:74", "127.0.0.1:75"];

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_readme_lead_to_licenses_and_three_nodes() {
    let (said, addresses) = run_pages(&["../README.md"]).await;
    let in_use = |feature: &str| {
        let mut rows = said.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
        rows.find_map(|row| (row.len() > 5 && row[3] == feature).then(|| row[5].to_owned()))
    };
    assert_eq!(in_use("asr.tier1").as_deref(), Some("1"), "{said}");
    assert_eq!(in_use("tts.chris").as_deref(), Some("2"), "{said}");
    assert!(said.contains("checked in\n"), "{said}");
    for (node, site) in [(1, "site-1"), (2, "site-2"), (3, "site-3")] {
        let learned = format!("  {}1{node} ({site})\n", addresses[0]);
        assert!(said.contains(&learned), "engines don't learn node {node}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_about_members_and_security_work_after_those_of_the_readme() {
    let (said, _) = run_pages(&[&["../README.md"], PAGES_AFTER_README[0]].concat()).await;
    assert!(said.contains("node 4 removed\n"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_about_sites_work_after_those_of_the_readme() {
    let (said, _) = run_pages(&[&["../README.md"], PAGES_AFTER_README[1]].concat()).await;
    assert!(said.contains("set spare is active\n"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_other_pages_work_in_an_empty_folder() {
    for page in STANDALONE_PAGES {
        run_pages(&[page]).await;
    }
}

#[test]
fn every_page_with_commands_is_run_or_left_out_for_a_reason() {
    for page in docs_dir().read_dir().unwrap().map(|it| it.unwrap().path()) {
        let name = page.file_name().unwrap().to_str().unwrap();
        if !page.is_file() || command_blocks(&std::fs::read_to_string(&page).unwrap()).is_empty() {
            continue;
        }
        let is_known = STANDALONE_PAGES.contains(&name)
            || PAGES_AFTER_README.iter().any(|pages| pages.contains(&name))
            || SKIPPED_PAGES.iter().any(|(page, _)| *page == name);
        assert!(is_known, "no test runs the commands of {name}");
    }
}

/// Runs the commands of these pages, one block after the other. Returns what they print, and how the
/// addresses begin that they use in place of [`ADDRESS_PREFIXES`].
async fn run_pages(pages: &[&str]) -> (String, [String; 2]) {
    let home = tempfile::tempdir().unwrap();
    let programs = leasehold_program().parent().unwrap().display().to_string();
    let path = std::env::var("PATH").unwrap();
    let texts = pages.iter().map(|page| std::fs::read_to_string(docs_dir().join(page)).unwrap());
    let commands: String = texts.flat_map(|text| command_blocks(&text)).collect();
    let mut script = format!("trap 'jobs -p | xargs -r kill' EXIT\n{commands}");
    let addresses = ADDRESS_PREFIXES.map(|address| {
        let free = format!("127.0.0.1:{}", reserve_port_block().unwrap() / 100);
        script = script.replace(address, &free);
        free
    });
    // `timeout` also ends the nodes, which are in its process group.
    let mut shell = Command::new("timeout");
    shell.args(["180", "bash", "-euo", "pipefail", "-c", &script]);
    // The addresses that commands use unless others are given.
    shell.env("LEASEHOLD_ENGINES", format!("{}00", addresses[0]));
    shell.env("LEASEHOLD_ADMIN", format!("{}01", addresses[0]));
    shell.current_dir(&home).env("HOME", home.path()).stdin(Stdio::null());
    let output = shell.env("PATH", format!("{programs}:{path}")).output().await.unwrap();
    let [said, errors] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(output.status.success(), "{script}\n{said}\n{errors}");
    (said, addresses)
}

fn docs_dir() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs"))
}

/// The blocks of commands on a page, without the indentation that they have in lists.
fn command_blocks(page: &str) -> Vec<String> {
    let (mut blocks, mut indentation) = (Vec::new(), None);
    for line in page.lines() {
        let (text, spaces) = (line.trim_start(), line.len() - line.trim_start().len());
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
    blocks.retain(|block| !SKIPPED_BLOCKS.iter().any(|(begin, _)| block.starts_with(begin)));
    blocks
}
