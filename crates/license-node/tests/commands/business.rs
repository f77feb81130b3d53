//! Tests of the vendor's office: orders, backups, restores and key rotations, also after a kill.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::fs::{CWD, Mode, mkfifoat};
use sqlx::{Connection as _, SqliteConnection};
use tempfile::TempDir;

/// A License Node with installation 1, which has 200 units of `asr.tier1` from 2026 to 2030.
struct TestLicenseNode(TempDir);

impl TestLicenseNode {
    fn open() -> Self {
        let office = Self(tempfile::tempdir().expect("a temporary folder"));
        office.run(&["init"]);
        office.run(&["customer", "keep", "Bank", "--contact", "Ada"]);
        office.run(&["installation", "add", "--customer", "Bank"]);
        office.place_order("first", "2026-01-01", "asr.tier1", "");
        office
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_license-node"));
        command.args(arguments).current_dir(self.0.path()).env("LICENSE_NODE_DIR", "office");
        command.stdin(Stdio::null());
        command
    }

    fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the program starts")
    }

    /// Runs a command that must succeed. Returns what it printed, first to standard output.
    fn run(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8(said).expect("text");
        assert!(output.status.success(), "{arguments:?}: {said}");
        said
    }

    fn run_failing(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}");
        String::from_utf8(output.stderr).expect("text")
    }

    /// Runs a command on a terminal, where a person types `answer`. Returns what is on the screen.
    fn run_on_terminal(&self, arguments: &[&str], answer: &str) -> String {
        let line = format!("{} {}", env!("CARGO_BIN_EXE_license-node"), arguments.join(" "));
        // `script` runs a command on a pseudo-terminal.
        let mut script = Command::new("script");
        script.args(["--quiet", "--command", &line, "/dev/null"]).current_dir(self.0.path());
        script.env("LICENSE_NODE_DIR", "office").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut terminal = script.spawn().expect("util-linux has `script`");
        let mut keyboard = terminal.stdin.take().expect("it is piped");
        writeln!(keyboard, "{answer}").expect("the terminal is there");
        drop(keyboard);
        let screen = terminal.wait_with_output().expect("the command ends").stdout;
        String::from_utf8(screen).expect("text")
    }

    /// Orders the set `production` with 200 units of a feature. `more` is added to the file.
    fn place_order(&self, reference: &str, starts: &str, feature: &str, more: &str) -> String {
        let dates = "contract_end = \"2030-12-31\"\nmaintenance_until = \"2030-12-31\"";
        let set = format!(
            "[[sets]]\nname = \"production\"\nkind = \"production\"\nstarts = \"{starts}\"\n{dates}\n\
             features = [{{ feature = \"{feature}\", units = 200 }}]\n"
        );
        fs::write(self.path("order.toml"), format!("{more}{set}")).expect("a file");
        self.run(&["order", "place", "1", "--reference", reference, "--sets", "order.toml"])
    }

    fn list_orders(&self) -> String {
        self.run(&["order", "list", "1", "--json"])
    }

    fn serve(&self) -> ServerGuard {
        self.start(self.command(&["serve", "--listen", "127.0.0.1:0"]))
    }

    fn start(&self, mut command: Command) -> ServerGuard {
        let log = fs::File::create(self.path("log")).expect("a file");
        let server = ServerGuard(command.stderr(log).spawn().expect("the program starts"));
        let log = || fs::read_to_string(self.path("log")).expect("the log");
        while !log().contains("listening for clusters") {
            std::thread::yield_now();
        }
        server
    }
}

/// A running server, which is killed when this is dropped.
struct ServerGuard(Child);

impl Drop for ServerGuard {
    fn drop(&mut self) {
        self.0.kill().expect("the server runs");
        self.0.wait().expect("the server has ended");
    }
}

#[test]
fn an_order_says_what_the_customer_gains_and_loses_and_what_has_no_effect() {
    let office = TestLicenseNode::open();
    let rows = [
        (office.run(&units_order_arguments("more", "300")), "gains  asr.tier1: 200 → 500 units"),
        (office.place_order("typo", "2026-01-01", "asr.teir1", ""), "yet. Similar: asr.tier1"),
        (office.place_order("lost", "2026-01-01", "cpa", ""), "loses  asr.teir1: 200 → 0 units"),
        (
            office.place_order("days", "2026-01-01", "cpa", "contact_days = 180\n"),
            "give --contact-days",
        ),
        (
            office.place_order("key", "2026-01-01", "cpa", "remove = [\"x\"]\n"),
            "remove has no effect",
        ),
        (
            office.place_order("later", "2030-02-01", "asr.tier1", ""),
            "0 → 200 units, 2030-02-01 to 2030",
        ),
    ];
    for (said, expected) in rows {
        assert!(said.starts_with("entitlement ") && said.contains(expected), "{expected}: {said}");
    }
    let before = office.list_orders();
    let rehearsal = [&units_order_arguments("none", "+1")[..], &["--dry-run"]].concat();
    assert!(office.run(&rehearsal).contains("nothing was changed"));
    assert_eq!(office.list_orders(), before);
}

#[test]
fn on_a_terminal_nothing_is_taken_away_before_a_person_agrees() {
    let office = TestLicenseNode::open();
    let before = office.list_orders();
    let order =
        ["order", "place", "1", "--reference", "less", "--units", "production:asr.tier1=-50"];
    for answer in ["n", ""] {
        let screen = office.run_on_terminal(&order, answer);
        let shown = screen.split_once("Place this order? [y/N]").map(|(shown, _)| shown);
        assert!(shown.is_some_and(|it| it.contains("200 → 150 units")), "{screen}");
        assert!(screen.contains("the order was not placed"), "{screen}");
        assert_eq!(office.list_orders(), before);
    }
    let screen = office.run_on_terminal(&order, "y");
    assert!(screen.contains("entitlement 2"), "{screen}");
    assert!(office.list_orders().contains("less"));
}

fn units_order_arguments<'a>(reference: &'a str, units: &str) -> [&'a str; 7] {
    let units = match units {
        "300" => "production:asr.tier1=300",
        _ => "production:asr.tier1=+1",
    };
    ["order", "place", "1", "--reference", reference, "--units", units]
}

#[test]
fn a_backup_is_restored_whole_also_after_a_kill_and_never_under_a_running_server() {
    let office = TestLicenseNode::open();
    let expected = office.list_orders();
    office.run(&["backup", "backup.db"]);
    assert!(office.run_failing(&["backup", "backup.db"]).contains("exists already"));
    let server = office.serve();
    office.run(&units_order_arguments("lost", "+1"));
    assert!(office.run_failing(&["restore", "backup.db"]).contains("stop `license-node serve`"));
    drop(server);

    // A person copies the backup by hand, though the killed server's log is still there.
    let database = office.path("office/license-node.db");
    let killed = fs::read(&database).unwrap();
    assert!(office.path("office/license-node.db-wal").exists());
    fs::copy(office.path("backup.db"), &database).unwrap();
    assert!(office.run_failing(&["order", "list", "1"]).contains("license-node.db-wal belongs to"));
    fs::write(&database, killed).unwrap();

    office.run(&["restore", "backup.db"]);
    assert_eq!(office.list_orders(), expected);
    let kept = previous_database(&office.path("office"));
    fs::copy(kept, office.path("before.db")).unwrap();
    office.run(&["restore", "before.db"]);
    assert!(office.list_orders().contains("lost"), "the database of before has the last order");

    fs::write(office.path("garbage"), "garbage").unwrap();
    assert!(office.run_failing(&["restore", "garbage"]).contains("garbage is no backup"));
    assert!(office.list_orders().contains("lost"));
}

#[tokio::test]
async fn a_database_that_another_program_has_open_is_not_replaced() {
    let office = TestLicenseNode::open();
    office.run(&["backup", "backup.db"]);
    let database = office.path("office/license-node.db");
    let mut other = SqliteConnection::connect(database.to_str().unwrap()).await.unwrap();
    sqlx::query("SELECT * FROM orders").fetch_all(&mut other).await.unwrap();
    assert!(office.run_failing(&["restore", "backup.db"]).contains("open in another program"));
    assert!(!office.path("office/license-node.db.restoring").exists());
    other.close().await.unwrap();
    office.run(&["restore", "backup.db"]);
}

/// Returns the database that a restore has kept.
fn previous_database(folder: &Path) -> PathBuf {
    let files = fs::read_dir(folder).expect("a folder").flatten().map(|entry| entry.path());
    let mut kept = files.filter(|path| path.display().to_string().contains(".before-"));
    kept.next().expect("the database of before")
}

/// A rotation may end after any of its steps, for example because the disk is full.
#[test]
fn an_interrupted_rotation_of_keys_can_be_repeated_and_loses_no_key() {
    let office = TestLicenseNode::open();
    let keys = office.path("office/keys");
    let first = fs::read(keys.join("issuer.private.pem")).unwrap();
    // As after a failure before the key set was written.
    fs::write(keys.join("exchange-2.seed"), "").unwrap();
    fs::write(keys.join("issuer-new.private.pem"), "").unwrap();
    office.run(&["rotate-keys", "--signing"]);
    assert_eq!(fs::read(keys.join("issuer-before-2.private.pem")).unwrap(), first);

    // As after a failure before the new keys had their final names.
    for half in ["private", "public"] {
        let [new, current, former] =
            ["-new", "", "-before-2"].map(|it| keys.join(format!("issuer{it}.{half}.pem")));
        fs::rename(&current, new).unwrap();
        fs::rename(former, current).unwrap();
    }
    drop(office.serve());
    assert_eq!(fs::read(keys.join("issuer-before-2.private.pem")).unwrap(), first);
    office.run(&["rotate-keys", "--signing"]);
    assert!(keys.join("issuer-before-3.private.pem").exists());
}

/// `license-node rotate-keys` may run as root, while the server runs as another user.
#[test]
fn new_keys_belong_to_the_owner_of_their_folder() {
    let office = TestLicenseNode::open();
    let keys = office.path("office/keys");
    let own = fs::metadata(&keys).unwrap().uid();
    // Only root can give files away.
    let owner = if own == 0 { 65_534 } else { own };
    chown(&keys, Some(owner), None).unwrap();
    office.run(&["rotate-keys", "--signing"]);
    for name in ["exchange-2.seed", "issuer.private.pem", "key-set.json"] {
        assert_eq!(fs::metadata(keys.join(name)).unwrap().uid(), owner, "{name}");
    }
}

/// The folder itself may be open to all, for example if it is a volume.
#[test]
fn other_users_can_read_neither_new_files_nor_those_of_an_earlier_release() {
    let office = TestLicenseNode(tempfile::tempdir().unwrap());
    let at = |name: &str| office.path("office").join(name);
    let assert_private = |names: &[&str]| {
        for name in names {
            assert_eq!(fs::metadata(at(name)).unwrap().mode() & 0o077, 0, "{name}");
        }
    };
    fs::create_dir(at("")).unwrap();
    office.run(&["init"]);
    assert_private(&["keys", "license-node.db", "license-node.identity"]);
    drop(office.serve());
    let names = ["keys", "license-node.db", "license-node.db-wal", "license-node.identity"];
    assert_private(&names);
    for name in names {
        fs::set_permissions(at(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let _server = office.serve();
    assert_private(&names);
}

#[test]
fn an_export_that_waits_for_its_keys_does_not_block_the_database() {
    let office = TestLicenseNode::open();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let path = office.path("office/license-node.db");
        let mut database = SqliteConnection::connect(path.to_str().unwrap()).await.unwrap();
        let enrolled = sqlx::query("UPDATE installations SET cluster = $1").bind("11".repeat(16));
        enrolled.execute(&mut database).await.unwrap();
        database.close().await.unwrap();
    });
    // Reading a pipe waits, like reading from a mount that hangs.
    let keys = office.path("office/keys/key-set.json");
    let key_set = fs::read(&keys).unwrap();
    fs::remove_file(&keys).unwrap();
    mkfifoat(CWD, &keys, Mode::RWXU).unwrap();
    let mut export = office.command(&["export", "1", "--out", "entitlement"]).spawn().unwrap();
    // This returns when the export has opened the pipe.
    let mut pipe = fs::File::create(&keys).unwrap();
    office.run(&units_order_arguments("meanwhile", "+1"));
    pipe.write_all(&key_set).unwrap();
    drop(pipe);
    assert!(export.wait().unwrap().success());
}

#[test]
fn scrapers_that_stall_leave_open_files_for_clusters() {
    let office = TestLicenseNode::open();
    let free = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let [listen, metrics] = [free(), free()].map(|it| it.local_addr().unwrap());
    let program = env!("CARGO_BIN_EXE_license-node");
    let line = format!("ulimit -n 128; exec {program} serve --listen {listen} --metrics {metrics}");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &line]).env("LICENSE_NODE_DIR", office.path("office"));
    let _server = office.start(command);
    let _stalled: Vec<_> = (0..140).map(|_| TcpStream::connect(metrics).unwrap()).collect();
    let mut cluster = TcpStream::connect(listen).unwrap();
    // The server closes a stalled connection only after 10 s.
    cluster.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    cluster.write_all(b"GET /v1/keys HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    cluster.read_to_string(&mut answer).unwrap();
    assert!(answer.contains(" 200 OK"), "{answer}");
    let log = fs::read_to_string(office.path("log")).unwrap();
    assert!(log.contains("accept fewer connections") && !log.contains("can't accept"), "{log}");
}
