//! The shell commands of the manual must do what its pages say.

use leasehold_cluster_tests::manual::{command_blocks, docs_dir, run_pages};

/// Pages that are not run, each with the reason.
const SKIPPED_PAGES: [(&str, &str); 1] = [(
    "troubleshooting.md",
    "its commands are for a broken cluster under systemd, on several machines",
)];
/// Pages whose commands begin in an empty folder. The pages of one list run in one shell.
const STANDALONE_PAGES: [&[&str]; 5] = [
    &["reference/configuration.md"],
    &["start/development-node.md"],
    &[
        "vendor/license-node.md",
        "vendor/sales.md",
        "vendor/billing.md",
        "vendor/support.md",
        "vendor/backup.md",
        "vendor/keys.md",
    ],
    &["vendor/api.md"],
    &["operate/tenants.md"],
];
const TUTORIAL: &str = "start/tutorial.md";
/// Pages whose commands continue with the three nodes of the tutorial.
const PAGES_AFTER_TUTORIAL: [&[&str]; 2] = [
    &["operate/membership.md", "operate/upgrade.md", "operate/security.md"],
    &["operate/scripts.md", "operate/sites.md"],
];

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_ends_with_a_call_that_survives_its_node() {
    let (stdout, host_prefix) = run_pages(&[TUTORIAL]).await;
    assert!(!stdout.contains("without contact"), "its licenses need no vendor: {stdout}");
    for text in ["Site east is down", "the call still runs\n"] {
        assert!(stdout.contains(text), "{text}: {stdout}");
    }
    for (node, site) in [(1, "east"), (2, "west"), (3, "central")] {
        let endpoint_line = format!("  {host_prefix}{node}:7400 ({site})\n");
        assert!(stdout.contains(&endpoint_line), "engines don't learn node {node}: {stdout}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_about_members_and_security_work_after_the_tutorial() {
    let (stdout, _) = run_pages(&[&[TUTORIAL], PAGES_AFTER_TUTORIAL[0]].concat()).await;
    assert!(stdout.contains("node east-2 removed\n"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_about_sites_work_after_the_tutorial() {
    let (stdout, _) = run_pages(&[&[TUTORIAL], PAGES_AFTER_TUTORIAL[1]].concat()).await;
    assert!(stdout.contains("set spare is active\n"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_other_pages_work_in_an_empty_folder() {
    for pages in STANDALONE_PAGES {
        run_pages(pages).await;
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
            || STANDALONE_PAGES.iter().any(|pages| pages.contains(&name))
            || PAGES_AFTER_TUTORIAL.iter().any(|pages| pages.contains(&name))
            || SKIPPED_PAGES.iter().any(|(page, _)| *page == name);
        assert!(is_known, "no test runs the commands of {name}");
    }
}
