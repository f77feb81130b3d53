//! Runs the real `license-node` in a temporary folder. The database and the keys are in its
//! subfolder `office`.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use sqlx::{AnyConnection, Connection as _};
use tempfile::TempDir;

/// A data folder of `license-node`. After `open`, it has one customer with installation 1, which is
/// licensed for 200 units of the feature `asr.tier1` from 2026 to 2030.
pub(crate) struct TestLicenseNode(pub(crate) TempDir);

impl TestLicenseNode {
    /// The database is PostgreSQL under `scripts/tools/with-postgres`, and otherwise SQLite.
    pub(crate) fn open() -> Self {
        Self::open_at(new_postgres_database())
    }

    /// For a test of the database's file.
    pub(crate) fn open_sqlite() -> Self {
        Self::open_at(None)
    }

    fn open_at(url: Option<String>) -> Self {
        let node = Self(tempfile::tempdir().expect("a temporary folder"));
        if let Some(url) = url {
            fs::create_dir(node.path("office")).expect("a folder");
            node.write("office/database-url", url);
        }
        node.run(&["init"]);
        node.run(&["customer", "keep", "Bank", "--contact", "Ada"]);
        node.run(&["installation", "add", "--customer", "Bank"]);
        node.place_order("first", "2026-01-01", "asr.tier1", "");
        node
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_license-node"));
        command.args(arguments).current_dir(self.0.path()).env("LICENSE_NODE_DIR", "office");
        command.stdin(Stdio::null());
        command
    }

    pub(crate) fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("the program starts")
    }

    /// Runs a command that must succeed. Returns its standard output, then its standard error.
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8(printed).expect("text");
        assert!(output.status.success(), "{arguments:?}: {printed}");
        printed
    }

    /// Runs a command that must exit with code 1. Returns its standard error.
    pub(crate) fn run_failing(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}");
        String::from_utf8(output.stderr).expect("text")
    }

    /// Runs a command on a terminal, where a person types `answer`. Returns what is on the screen.
    pub(crate) fn run_on_terminal(&self, arguments: &[&str], answer: &str) -> String {
        let shell_line =
            format!("'{}' {}", env!("CARGO_BIN_EXE_license-node"), arguments.join(" "));
        // `script` runs a command on a pseudo-terminal.
        let mut script = Command::new("script");
        script.args(["--quiet", "--command", &shell_line, "/dev/null"]).current_dir(self.0.path());
        script.env("LICENSE_NODE_DIR", "office").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut terminal = script.spawn().expect("util-linux has `script`");
        let mut keyboard = terminal.stdin.take().expect("it is piped");
        writeln!(keyboard, "{answer}").expect("the terminal is there");
        drop(keyboard);
        let screen = terminal.wait_with_output().expect("the command ends").stdout;
        String::from_utf8(screen).expect("text")
    }

    /// Orders the set `production` with 200 units of a feature. `file_prefix` is written at the top
    /// of the order's TOML file.
    pub(crate) fn place_order(
        &self,
        reference: &str,
        starts: &str,
        feature: &str,
        file_prefix: &str,
    ) -> String {
        let dates = "contract_end = \"2030-12-31\"\nmaintenance_until = \"2030-12-31\"";
        let set = format!(
            "[[sets]]\nname = \"production\"\nkind = \"production\"\nstarts = \"{starts}\"\n{dates}\n\
             features = [{{ feature = \"{feature}\", units = 200 }}]\n"
        );
        fs::write(self.path("order.toml"), format!("{file_prefix}{set}")).expect("a file");
        self.run(&[
            "order",
            "place",
            "1",
            "--reference",
            reference,
            "--sets",
            "order.toml",
            "--accept-losses",
        ])
    }

    pub(crate) fn type_in(&self, line: &str) -> String {
        self.run(&words(line))
    }

    pub(crate) fn json(&self, line: &str) -> Value {
        let output = self.output(&words(&format!("{line} --json")));
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    #[track_caller]
    pub(crate) fn assert_refuses(&self, line: &str, expected: &str) {
        let error = self.run_failing(&words(line));
        assert!(error.contains(expected), "{line}: {error}");
    }

    pub(crate) fn shell(&self, line: &str) {
        let status = Command::new("sh").args(["-ec", line]).current_dir(self.path("")).status();
        assert!(status.expect("a shell").success(), "{line}");
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).expect("a file");
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub(crate) async fn execute(&self, sql: &'static str) -> AnyConnection {
        sqlx::any::install_default_drivers();
        let url = fs::read_to_string(self.path("office/database-url")).unwrap_or_else(|_| {
            format!("sqlite:{}", self.path("office/license-node.db").display())
        });
        let mut connection = AnyConnection::connect(url.trim()).await.expect("the database");
        sqlx::raw_sql(sql).execute(&mut connection).await.expect("valid SQL");
        connection
    }

    pub(crate) fn list_orders(&self) -> String {
        self.run(&["order", "list", "1", "--json"])
    }

    pub(crate) fn serve(&self) -> ServerGuard {
        self.start(self.command(&["serve", "--listen", "127.0.0.1:0"]))
    }

    /// Starts a server, and waits until its log says that it is listening.
    pub(crate) fn start(&self, mut command: Command) -> ServerGuard {
        let log = fs::File::create(self.path("log")).expect("a file");
        let mut server = ServerGuard(command.stderr(log).spawn().expect("the program starts"));
        let log = || fs::read_to_string(self.path("log")).expect("the log");
        while !log().contains("listening for clusters") {
            assert!(server.0.try_wait().expect("a process").is_none(), "{}", log());
            std::thread::yield_now();
        }
        server
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the URL of an empty database, under `scripts/tools/with-postgres`.
pub(crate) fn new_postgres_database() -> Option<String> {
    let program = std::env::var("LICENSE_NODE_TEST_NEW_DATABASE").ok()?;
    let output = Command::new(program).output().expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).ok()
}

/// A running server, which is killed when this is dropped.
pub(crate) struct ServerGuard(Child);

impl Drop for ServerGuard {
    fn drop(&mut self) {
        self.0.kill().expect("the server runs");
        self.0.wait().expect("the server has ended");
    }
}
