//! End-to-end tests of the vendor's back-office commands: orders, backups, restores and key
//! rotation, also after a crash.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::fs::{CWD, Mode, mkfifoat};
use sqlx::{Connection as _, SqliteConnection};

use crate::fixture::TestLicenseNode;
use crate::postgres::wait_for_answer;

#[test]
fn an_order_prints_gains_losses_and_ignored_keys() {
    let node = TestLicenseNode::open();
    // The orders build on each other. Each row has the output of one, and a text expected in it.
    let rows = [
        (node.run(&units_order_arguments("more", "300")), "gains  asr.tier1: 200 → 500 units"),
        (node.place_order("typo", "2026-01-01", "asr.teir1", ""), "yet. Similar: asr.tier1"),
        (node.place_order("lost", "2026-01-01", "cpa", ""), "loses  asr.teir1: 200 → 0 units"),
        (
            node.place_order("days", "2026-01-01", "cpa", "contact_days = 180\n"),
            "give --contact-days",
        ),
        (
            node.place_order("key", "2026-01-01", "cpa", "remove = [\"x\"]\n"),
            "remove has no effect",
        ),
        (
            node.place_order("later", "2030-02-01", "asr.tier1", ""),
            "0 → 200 units, 2030-02-01 to 2030",
        ),
    ];
    for (printed, expected) in rows {
        assert!(
            printed.starts_with("entitlement ") && printed.contains(expected),
            "{expected}: {printed}"
        );
    }
    let before = node.list_orders();
    let dry_run = [&units_order_arguments("none", "+1")[..], &["--dry-run"]].concat();
    assert!(node.run(&dry_run).contains("nothing was changed"));
    assert_eq!(node.list_orders(), before);
}

#[test]
fn on_a_terminal_an_order_is_placed_only_after_confirmation() {
    let node = TestLicenseNode::open();
    let before = node.list_orders();
    let order =
        ["order", "place", "1", "--reference", "less", "--units", "production:asr.tier1=-50"];
    for answer in ["n", ""] {
        let screen = node.run_on_terminal(&order, answer);
        let preview = screen.split_once("Place this order? [y/N]").map(|(preview, _)| preview);
        assert!(preview.is_some_and(|preview| preview.contains("200 → 150 units")), "{screen}");
        assert!(screen.contains("the order was not placed"), "{screen}");
        assert_eq!(node.list_orders(), before);
    }
    let screen = node.run_on_terminal(&order, "y");
    assert!(screen.contains("entitlement 2"), "{screen}");
    assert!(node.list_orders().contains("less"));
}

/// Returns the arguments of an order that adds 300 units if `units` is "300", and otherwise 1.
fn units_order_arguments<'a>(reference: &'a str, units: &str) -> [&'a str; 7] {
    let units = match units {
        "300" => "production:asr.tier1=300",
        _ => "production:asr.tier1=+1",
    };
    ["order", "place", "1", "--reference", reference, "--units", units]
}

#[test]
fn a_backup_can_be_restored_after_a_kill_but_not_while_the_server_runs() {
    let node = TestLicenseNode::open_sqlite();
    let expected = node.list_orders();
    node.run(&["backup", "backup.db"]);
    assert!(node.run_failing(&["backup", "backup.db"]).contains("exists already"));
    let server = node.serve();
    node.run(&units_order_arguments("lost", "+1"));
    assert!(node.run_failing(&["restore", "backup.db"]).contains("stop `license-node serve`"));
    drop(server);

    // An operator copies the backup by hand, although the killed server's write-ahead log is still
    // there. The program must refuse to open that combination.
    let database = node.path("office/license-node.db");
    let database_after_kill = fs::read(&database).unwrap();
    assert!(node.path("office/license-node.db-wal").exists());
    fs::copy(node.path("backup.db"), &database).unwrap();
    assert!(node.run_failing(&["order", "list", "1"]).contains("license-node.db-wal belongs to"));
    fs::write(&database, database_after_kill).unwrap();

    node.run(&["restore", "backup.db"]);
    assert_eq!(node.list_orders(), expected);
    // The restore has preserved the replaced database, which can be restored in turn.
    let preserved = previous_database(&node.path("office"));
    fs::copy(preserved, node.path("before.db")).unwrap();
    node.run(&["restore", "before.db"]);
    assert!(node.list_orders().contains("lost"), "the database of before has the last order");

    fs::write(node.path("garbage"), "garbage").unwrap();
    assert!(node.run_failing(&["restore", "garbage"]).contains("garbage is no backup"));
    assert!(node.list_orders().contains("lost"));
}

#[tokio::test]
async fn a_database_that_another_program_has_open_is_not_replaced() {
    let node = TestLicenseNode::open_sqlite();
    node.run(&["backup", "backup.db"]);
    let database = node.path("office/license-node.db");
    let mut other = SqliteConnection::connect(database.to_str().unwrap()).await.unwrap();
    sqlx::query("SELECT * FROM orders").fetch_all(&mut other).await.unwrap();
    assert!(node.run_failing(&["restore", "backup.db"]).contains("open in another program"));
    assert!(!node.path("office/license-node.db.restoring").exists());
    other.close().await.unwrap();
    node.run(&["restore", "backup.db"]);
}

#[test]
fn a_database_that_is_set_up_anew_leaves_the_daily_backups_of_the_lost_one() {
    let node = TestLicenseNode::open();
    node.shell("mkdir backups anew; cp -a office/keys anew");
    let back_up = |folder: &str| {
        let printed = node.type_in(&format!("--dir {folder} backup backups"));
        printed.trim().trim_start_matches("copied to ").to_owned()
    };
    let lost = back_up("office");
    node.type_in("--dir anew init --if-needed");
    back_up("anew");
    node.type_in("--dir anew customer keep Bank --contact Ada");
    back_up("anew");
    assert!(node.type_in(&format!("--dir anew restore {lost}")).contains("newest order is first"));
    // The restored database continues the lost one's files. The day may have changed.
    assert_eq!(back_up("anew").rsplit('-').next(), lost.rsplit('-').next());
}

#[tokio::test]
async fn a_metric_has_the_time_without_a_backup() {
    let node = TestLicenseNode::open();
    let assert_age_begins_with = |digits: &str| {
        let metrics = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let serve = ["serve", "--listen=127.0.0.1:0", &format!("--metrics={metrics}")];
        let _server = node.start(node.command(&serve));
        let expected = format!("\nlicense_node_backup_age_seconds {digits}");
        wait_for_answer(metrics, "GET /metrics", &expected);
    };
    let let_time_pass = "UPDATE jobs SET last_run = last_run - 777000";
    assert_age_begins_with("");
    let _database = node.execute(let_time_pass).await;
    node.assert_refuses("backup missing/backup.db", "can't be written");
    assert_age_begins_with("777");
    node.type_in("backup backup.db");
    let _database = node.execute(let_time_pass).await;
    assert_age_begins_with("777");
}

/// Returns the database that a restore has replaced and preserved.
fn previous_database(folder: &Path) -> PathBuf {
    let files = fs::read_dir(folder).expect("a folder").flatten().map(|entry| entry.path());
    let mut preserved = files.filter(|path| path.display().to_string().contains(".before-"));
    preserved.next().expect("the database of before")
}

/// A rotation may be interrupted after any of its steps, for example because the disk is full.
#[test]
fn an_interrupted_rotation_of_keys_can_be_repeated_and_loses_no_key() {
    let node = TestLicenseNode::open();
    let keys = node.path("office/keys");
    let original_key = fs::read(keys.join("issuer.private.pem")).unwrap();
    // Simulates a crash before the new `key-set.json` was written.
    fs::write(keys.join("exchange-2.seed"), "").unwrap();
    fs::write(keys.join("issuer-new.private.pem"), "").unwrap();
    node.run(&["rotate-keys", "--signing"]);
    assert_eq!(fs::read(keys.join("issuer-before-2.private.pem")).unwrap(), original_key);

    // Simulates a crash before the new keys got their final names. The server's start repairs it.
    for half in ["private", "public"] {
        let [staged, current, archived] =
            ["-new", "", "-before-2"].map(|suffix| keys.join(format!("issuer{suffix}.{half}.pem")));
        fs::rename(&current, staged).unwrap();
        fs::rename(archived, current).unwrap();
    }
    drop(node.serve());
    assert_eq!(fs::read(keys.join("issuer-before-2.private.pem")).unwrap(), original_key);
    node.run(&["rotate-keys", "--signing"]);
    assert!(keys.join("issuer-before-3.private.pem").exists());
}

/// `license-node rotate-keys` may run as root, while the server runs as another user.
#[test]
fn new_keys_belong_to_the_owner_of_their_folder() {
    let node = TestLicenseNode::open();
    let keys = node.path("office/keys");
    let current_uid = fs::metadata(&keys).unwrap().uid();
    // Only root can transfer files to another user. 65534 is the usual unprivileged user id.
    let owner = if current_uid == 0 { 65_534 } else { current_uid };
    chown(&keys, Some(owner), None).unwrap();
    node.run(&["rotate-keys", "--signing"]);
    for name in ["exchange-2.seed", "issuer.private.pem", "key-set.json"] {
        assert_eq!(fs::metadata(keys.join(name)).unwrap().uid(), owner, "{name}");
    }
}

/// The folder itself may be open to all, for example if it is a volume.
#[test]
fn other_users_can_read_neither_new_files_nor_those_of_an_earlier_release() {
    let node = TestLicenseNode(tempfile::tempdir().unwrap());
    let data_path = |name: &str| node.path("office").join(name);
    let assert_private = |names: &[&str]| {
        for name in names {
            assert_eq!(fs::metadata(data_path(name)).unwrap().mode() & 0o077, 0, "{name}");
        }
    };
    fs::create_dir(data_path("")).unwrap();
    node.run(&["init"]);
    assert_private(&["keys", "license-node.db", "license-node.identity"]);
    drop(node.serve());
    let names = ["keys", "license-node.db", "license-node.db-wal", "license-node.identity"];
    assert_private(&names);
    // Simulates the permissions that an earlier release may have left.
    for name in names {
        fs::set_permissions(data_path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let _server = node.serve();
    assert_private(&names);
}

#[test]
fn an_export_that_waits_for_its_keys_does_not_block_the_database() {
    let node = TestLicenseNode::open_sqlite();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let path = node.path("office/license-node.db");
        let mut database = SqliteConnection::connect(path.to_str().unwrap()).await.unwrap();
        let enroll = sqlx::query("UPDATE installations SET cluster = $1").bind("11".repeat(16));
        enroll.execute(&mut database).await.unwrap();
        database.close().await.unwrap();
    });
    // Reading a named pipe blocks, like reading from a mount that hangs.
    let keys = node.path("office/keys/key-set.json");
    let key_set = fs::read(&keys).unwrap();
    fs::remove_file(&keys).unwrap();
    mkfifoat(CWD, &keys, Mode::RWXU).unwrap();
    let mut export = node.command(&["export", "1", "--out", "entitlement"]).spawn().unwrap();
    // This returns when the export has opened the pipe.
    let mut pipe = fs::File::create(&keys).unwrap();
    node.run(&units_order_arguments("meanwhile", "+1"));
    pipe.write_all(&key_set).unwrap();
    drop(pipe);
    assert!(export.wait().unwrap().success());
}

#[test]
fn stalled_metrics_scrapers_leave_file_descriptors_for_clusters() {
    let node = TestLicenseNode::open();
    let bind_free_port = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let [listen, metrics] =
        [bind_free_port(), bind_free_port()].map(|listener| listener.local_addr().unwrap());
    let program = env!("CARGO_BIN_EXE_license-node");
    let shell_line =
        format!("ulimit -n 128; exec '{program}' serve --listen {listen} --metrics {metrics}");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &shell_line]).env("LICENSE_NODE_DIR", node.path("office"));
    let _server = node.start(command);
    // Opens more idle connections to the metrics port than the server may have open files.
    let _stalled: Vec<_> = (0..140).map(|_| TcpStream::connect(metrics).unwrap()).collect();
    let mut cluster = TcpStream::connect(listen).unwrap();
    // The server closes a stalled connection only after 10 s.
    cluster.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    cluster.write_all(b"GET /v1/keys HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    cluster.read_to_string(&mut response).unwrap();
    assert!(response.contains(" 200 OK"), "{response}");
    let log = fs::read_to_string(node.path("log")).unwrap();
    assert!(log.contains("accept fewer connections") && !log.contains("can't accept"), "{log}");
}
