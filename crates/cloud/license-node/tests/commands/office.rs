//! End-to-end tests of the staff's commands that need no cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::fixture::{TestLicenseNode, new_postgres_database};

const RELEASES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/compatibility/releases");

impl TestLicenseNode {
    /// The folder of each release, with two customers and their usage.
    pub(crate) fn of_releases() -> impl Iterator<Item = Self> {
        let releases = fs::read_dir(RELEASES).expect("the releases");
        releases.flatten().map(|release| Self::of_release(release.file_name()))
    }

    pub(crate) fn of_release(name: impl AsRef<Path>) -> Self {
        let node = Self(tempfile::tempdir().expect("a temporary folder"));
        let archive = Path::new(RELEASES).join(name).join("data.tar.gz");
        node.shell(&format!(
            "tar -xf '{}' license-node; mv license-node office",
            archive.display()
        ));
        if let Some(url) = new_postgres_database() {
            node.run(&["move", "--to", &url]);
        }
        node
    }
}

fn utf_16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[tokio::test]
async fn names_are_checked_when_they_are_entered_and_a_stored_bad_one_can_be_changed() {
    let node = TestLicenseNode::open();
    node.assert_refuses("customer keep A\tB --contact x", "name has a tab at position 2");
    node.assert_refuses("installation add --customer Bank lab\u{200b}", "U+200B");
    node.assert_refuses("order place 1 --reference PO\r1 --contact-days 70", "a line break");
    node.assert_refuses("installation add --customer Mu\u{308}ller", "\"Mu\u{308}ller\"");

    let _database = node.execute("UPDATE customers SET name = 'A\t'").await;
    let order = "order place 1 --reference PO --contact-days 70";
    node.assert_refuses(order, "customer rename");
    node.type_in("customer rename A\t A");
    node.type_in(order);
}

#[test]
fn the_printed_sets_can_be_ordered_again_but_not_for_another_customer() {
    let node = TestLicenseNode::open();
    node.place_order("later", "2030-02-01", "cpa", "");
    node.write("sets.toml", node.type_in("installation show bank --toml"));
    let before = node.json("installation show 1")["sets"].take();
    assert!(
        node.type_in("order place 1 --reference same --sets sets.toml").contains("nothing changes")
    );
    assert_eq!(node.json("installation show 1")["sets"], before);

    node.type_in("customer keep Airline --contact x");
    node.type_in("installation add --customer Airline");
    node.assert_refuses("order place 2 --reference other --sets sets.toml", "are for \"Bank\"");
    node.assert_refuses("installation show a", "2 installations match");
}

#[test]
fn files_work_as_people_save_and_type_them() {
    let node = TestLicenseNode::open();
    let sets = node.read("order.toml").replace("\"2026-01-01\"", "2026-01-01");
    node.write("in.toml", format!("serial = 1\ncustomer = \"Mu\u{308}ller\"\n{sets}"));
    let cluster = "1".repeat(32);
    let sign = format!(
        "sign --key office/keys/root.private.pem --in in.toml --out signed --cluster {cluster}"
    );
    node.type_in(&sign);
    let signed = node.read("signed");
    for saved in [format!("\u{feff}{signed}").into_bytes(), utf_16(&signed)] {
        node.write("signed", saved);
        let shown = node.type_in("show signed --trust office/keys/root.public.pem");
        assert!(shown.contains("\"Mu\u{308}ller\"") && shown.contains("2026-01-01 to"), "{shown}");
        node.type_in(&sign);
    }
    node.write("in.toml", sets.replace("200", "1,000"));
    node.assert_refuses("order place 1 --reference PO --sets in.toml", "write 1000 for 1,000");
}

#[tokio::test]
async fn lists_and_previews_need_no_write_lock() {
    let node = TestLicenseNode::open();
    node.type_in("statement close 2026-01");
    let is_postgres = node.path("office/database-url").exists();
    let lock = if is_postgres {
        "DO 'BEGIN PERFORM pg_advisory_lock(7500); END'"
    } else {
        "BEGIN IMMEDIATE"
    };
    let _writer = node.execute(lock).await;
    for line in [
        "customer list",
        "installation list",
        "installation show 1",
        "order list 1",
        "order place 1 --reference PO --contact-days 70 --dry-run",
        "cluster list",
        "cluster unknown",
        "silent",
        "usage --by-day",
        "usage --backup-sets",
        "event list",
        "statement show 2026-01",
        "statement close 2026-02 --dry-run",
    ] {
        node.type_in(line);
    }
}

#[test]
fn two_servers_deliver_each_event_once_with_its_author() {
    let node = TestLicenseNode::open();
    for number in 0..12 {
        let mut keep =
            node.command(&["customer", "keep", &format!("$(touch {number})"), "--contact", "x"]);
        assert!(keep.env("SUDO_USER", "ada").output().unwrap().status.success());
    }
    let serve = ["serve", "--listen", "127.0.0.1:0", "--event-command", "cat >>delivered"];
    let _servers = [(); 2].map(|()| node.start(node.command(&serve)));
    node.type_in("code 1");
    let deadline = Instant::now() + Duration::from_mins(1);
    while node.type_in("event list --json").contains("\"delivered\": false") {
        assert!(Instant::now() < deadline, "{}", node.read("log"));
    }
    let delivered = node.read("delivered");
    let events: Vec<Value> = delivered.lines().map(|line| line.parse().unwrap()).collect();
    let keys: BTreeSet<_> = events.iter().map(|event| event["key"].as_str()).collect();
    assert_eq!((events.len(), keys.len()), (16, 16), "{delivered}");
    assert_eq!(events.iter().filter(|event| event["actor"] == "ada").count(), 12);
    assert!(!node.path("0").exists());
}

#[tokio::test]
async fn an_event_whose_command_fails_is_retried_later_and_blocks_no_other() {
    let node = TestLicenseNode::open();
    node.assert_refuses("event deliver false", "has failed for event 1");
    let deliver = || node.run(&["event", "deliver", "echo $EVENT_KIND"]);
    assert_eq!(deliver(), "installation_added\norder_placed\n");
    let _database = node.execute("UPDATE events SET due_at = due_at - 90").await;
    assert_eq!([deliver(), deliver()], ["customer_saved\n", ""]);
}

#[test]
fn months_are_closed_once_and_in_sequence() {
    let node = TestLicenseNode::open();
    node.assert_refuses("statement close 2999-01", "has not ended");
    node.type_in("backup empty.db");
    node.write("preview", node.type_in("statement close 2026-01 --dry-run --json"));
    node.write("january", utf_16(&node.type_in("statement close 2026-01 --json")));
    node.write("part", node.type_in("statement show 2026-01 --customer Bank --json"));
    assert_eq!(node.json("statement close 2026-01")["changed"], false);
    node.assert_refuses("statement close 2026-03", "2026-02 is not closed");
    node.write("february", node.type_in("statement close 2026-02 --json"));
    let february = node.json("statement show 2026-02");

    node.type_in("restore empty.db");
    assert_eq!(node.json("statement show 2026-02"), february);

    node.shell("rm -f office/license-node.db* office/database-url");
    assert!(node.type_in("restore empty.db").contains("the newest here: none"));
    node.assert_refuses("statement close 2026-01", "restored --confirm");
    node.assert_refuses("statement import preview", "a preview");
    node.assert_refuses("statement import part", "one customer's part");
    node.assert_refuses("statement import february", "before 2026-02 is 2026-01");
    node.type_in("statement import january");
    node.type_in("statement import february");
    assert_eq!(node.json("statement show 2026-02"), february);
}

#[test]
fn the_database_of_every_release_serves_support_billing_and_new_keys() {
    for node in TestLicenseNode::of_releases() {
        let sum = |rows: &Value| -> i64 {
            rows.as_array().unwrap().iter().map(|row| row["recognitions"].as_i64().unwrap()).sum()
        };
        let total = sum(&node.json("usage"));
        assert!(total > 0);
        assert_eq!(sum(&node.json("statement close 2999-01 --dry-run")["rows"]), total);
        assert_eq!(sum(&node.json("usage --by-day")), total);
        assert!(node.type_in("installation show Second").contains("was copied or rolled back"));

        node.run(&["customer", "rename", "Second", "=HYPERLINK(\"a\",1)"]);
        let csv = node.type_in("statement close 2999-01 --dry-run --csv");
        assert!(csv.contains("\r\n2999-01,\"'=HYPERLINK(\"\"a\"\",1)\",2,main,"), "{csv}");

        node.type_in("keygen --out other");
        node.assert_refuses("rotate-keys --root other/vendor.private.pem", "not the root key");
        node.type_in("rotate-keys --root office/root.pem");
    }
}

#[test]
fn keys_change_without_the_root_key_at_the_server_and_mistakes_change_nothing() {
    let node = TestLicenseNode::open();
    node.shell("mv office/keys/root.private.pem root.pem");
    node.type_in("keygen --out other");
    let original = node.read("office/keys/key-set.json");
    node.assert_refuses("rotate-keys", "keys prepare");
    node.assert_refuses(
        "rotate-keys --signing --root other/vendor.private.pem",
        "not the root key",
    );
    for name in ["abandoned", "request"] {
        node.type_in(&format!("keys prepare --signing --out {name}"));
        node.type_in(&format!(
            "--dir offline keys sign {name} --root root.pem --out {name}.signed"
        ));
    }
    node.assert_refuses(
        "keys sign request --root other/vendor.private.pem --out x",
        "not the root",
    );
    node.assert_refuses("keys prepare --signing --out missing/request", "cannot write");
    node.assert_refuses("keys activate request", "is not a signed request");
    node.assert_refuses("keys activate abandoned.signed", "lacks the private keys");
    node.type_in("--dir foreign init");
    node.assert_refuses("--dir foreign keys activate request.signed", "not the root key");
    assert_eq!(node.read("office/keys/key-set.json"), original);

    for _ in 0..2 {
        assert!(node.type_in("keys activate request.signed").contains("key set 2 is active"));
    }
    node.type_in("rotate-keys --root root.pem");
    node.assert_refuses("keys activate request.signed", "key set 2 is too old");
}

#[test]
fn keys_from_an_older_copy_serve_no_cluster_and_reuse_no_version() {
    let node = TestLicenseNode::open();
    node.shell("cp -a office/keys copy");
    node.type_in("rotate-keys --signing");
    node.shell("rm -r office/keys; mv copy office/keys");
    node.type_in("--dir other init");
    node.type_in("backup backup.db");
    assert!(node.type_in("--dir other restore backup.db").contains("has another root key"));
    node.assert_refuses("--dir other rotate-keys --signing", "has another root key");
    node.assert_refuses("export 1 --out x", "lacks the keys of key set 2");
    node.assert_refuses("rotate-keys", "replace them with --signing");
    assert!(node.type_in("rotate-keys --signing").contains("key set 3 is active"));
}
