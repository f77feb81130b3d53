//! Moves, backups and outages of PostgreSQL. `make system-test` runs these under `scripts/tools/with-postgres`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt as _;
use std::time::{Duration, Instant};

use crate::fixture::{TestLicenseNode, new_postgres_database};

fn new_database() -> String {
    new_postgres_database().expect("this test runs under scripts/tools/with-postgres")
}

/// Kills a move at each step, in both directions. `steps` selects them: see `kill_at_step.c`.
fn kill_moves(steps: &[(&str, &str)]) {
    let node = TestLicenseNode::open_sqlite();
    let source =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/system/cluster/kill_at_step.c");
    node.shell(&format!("cc -shared -fPIC -o kill.so '{source}'"));
    // How many kills have left the data in the source and in the target, for each direction.
    let mut outcomes = [[0; 2]; 2];
    let mut orders = 1;
    for step in 1.. {
        let url = new_database();
        let outcomes_before = outcomes;
        for (target, outcomes) in [url.as_str(), "sqlite"].into_iter().zip(&mut outcomes) {
            let mut command = node.command(&["move", "--to", target]);
            command.env("LD_PRELOAD", node.path("kill.so")).env("KILL_AT_STEP", step.to_string());
            let output = command.envs(steps.iter().copied()).output().expect("the program starts");
            if output.status.success() {
                continue;
            }
            assert_eq!(output.status.signal(), Some(9), "{output:?}");

            // Each database is tried from another folder, which knows nothing of the move.
            let serving = || {
                node.shell(
                    "rm -rf other; mkdir other; cp office/license-node.db* other 2>&- || true",
                );
                ["", &url].map(|url| {
                    let list = ["--dir", "other", "--database", url, "customer", "list"];
                    node.output(&list).status.success()
                })
            };
            assert_ne!(serving(), [true, true], "step {step} to {target}");
            orders += 1;
            node.type_in(&format!("order place 1 --reference {orders} --contact-days 70"));
            let [in_sqlite, in_postgres] = serving();
            assert_ne!(in_sqlite, in_postgres, "step {step} to {target}");
            outcomes[usize::from(in_sqlite == (target == "sqlite"))] += 1;

            node.run(&["move", "--to", target]);
            assert_eq!(node.json("order list 1").as_array().map(Vec::len), Some(orders));
        }
        if outcomes == outcomes_before {
            break;
        }
    }
    assert!(outcomes.as_flattened().iter().all(|count| *count > 0), "{outcomes:?}");
}

#[test]
#[ignore = "needs scripts/tools/with-postgres"]
fn a_move_that_is_killed_at_a_rename_leaves_one_database_with_all_data() {
    kill_moves(&[]);
}

#[test]
#[ignore = "takes minutes: make slow T=license-nodes"]
fn slow_a_move_that_is_killed_at_any_commit_or_sync_leaves_one_database_with_all_data() {
    kill_moves(&[("KILL_AT_SYNCS", "1")]);
}

#[test]
#[ignore = "needs scripts/tools/with-postgres"]
fn a_move_needs_a_stopped_server_and_an_empty_target() {
    let node = TestLicenseNode::open_sqlite();
    let in_use = TestLicenseNode::open().read("office/database-url");
    node.assert_refuses(&format!("move --to {in_use}"), "is not empty");
    node.assert_refuses(&format!("--dir second --database {in_use} init"), "copy its keys");
    node.assert_refuses(&format!("move --to {in_use}_typo"), "does not exist");
    node.assert_refuses("move --to db.example:5432", "must look like postgres://");
    let _server = node.serve();
    node.assert_refuses(&format!("move --to {in_use}"), "stop `license-node serve`");
}

#[test]
#[ignore = "needs scripts/tools/with-postgres"]
fn a_backup_of_either_database_restores_into_both_and_the_replaced_data_is_kept() {
    let node = TestLicenseNode::open();
    let orders = node.list_orders();
    node.type_in("backup backup.db");
    node.type_in("order place 1 --reference lost --contact-days 70");
    let restored = node.type_in("restore backup.db");
    assert_eq!(node.list_orders(), orders);
    let added = node.type_in("installation add --customer Bank lab");
    assert!(added["installation ".len()..].trim().parse::<u64>().unwrap() > 100_000, "{added}");

    let kept = restored.split_whitespace().find(|word| word.contains(".before-")).unwrap();
    node.type_in(&format!("--dir file restore {kept}"));
    node.type_in("--dir file backup file.db");
    let new = format!("--dir new --database {}", new_database());
    node.type_in(&format!("{new} restore file.db"));
    assert!(node.type_in(&format!("{new} order list 1")).contains("lost"));

    node.type_in("code 1");
    assert!(node.type_in("restored").contains("the activation code of installation 1 is void"));
}

#[tokio::test]
#[ignore = "needs scripts/tools/with-postgres"]
async fn a_restore_is_refused_while_another_machine_serves_but_not_for_the_session_of_a_dead_one() {
    let node = TestLicenseNode::open();
    node.type_in("backup backup.db");
    node.shell("cp -a office second");
    let server = node.serve();
    node.assert_refuses("--dir second restore backup.db", "stop each `license-node serve`");
    drop(server);
    let _lingering = node.execute("ROLLBACK").await;
    node.type_in("--dir second restore backup.db");
}

#[track_caller]
pub(crate) fn wait_for_answer(address: SocketAddr, request: &str, expected: &str) {
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut answer = String::new();
    while !answer.contains(expected) {
        assert!(Instant::now() < deadline, "{request}: expected {expected}: {answer}");
        std::thread::sleep(Duration::from_millis(20));
        let mut stream = TcpStream::connect(address).expect("the server listens");
        let content_type = leasehold_types::exchange::CONTENT_TYPE;
        write!(stream, "{request} HTTP/1.0\r\nContent-Type: {content_type}\r\n\r\n")
            .expect("it reads");
        answer.clear();
        stream.read_to_string(&mut answer).expect("it answers");
    }
}

#[test]
#[ignore = "needs scripts/tools/with-postgres"]
fn a_server_is_not_ready_without_its_database_or_the_active_keys_and_recovers_by_itself() {
    let node = TestLicenseNode::open();
    node.shell("cp -a office second");
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [reports, health] = listeners.map(|listener| listener.local_addr().unwrap());
    let addresses = [format!("--listen={reports}"), format!("--metrics={health}")];
    let _server =
        node.start(node.command(&["--dir=second", "serve", &addresses[0], &addresses[1]]));
    let assert_recovers = |check: &str, repair: &str| {
        wait_for_answer(health, "GET /readyz", &format!("not ready: {check}"));
        wait_for_answer(reports, "POST /v1/exchange", " 503 ");
        node.shell(repair);
        wait_for_answer(health, "GET /readyz", " 200 ");
        wait_for_answer(reports, "GET /v1/keys", &node.read("office/keys/key-set.json"));
    };

    let url = node.read("office/database-url");
    let (server, name) = url.rsplit_once('/').unwrap();
    let psql = |sql: String| format!("psql -qo /dev/null {server}/postgres -c \"{sql}\"");
    node.shell(&psql(format!("ALTER DATABASE {name} ALLOW_CONNECTIONS false")));
    node.shell(&psql(format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"
    )));
    assert_recovers("database", &psql(format!("ALTER DATABASE {name} ALLOW_CONNECTIONS true")));

    node.type_in("rotate-keys --signing");
    assert_recovers("keys", "cp office/keys/* second/keys");

    // A server on another machine is left running during a move.
    node.type_in("move --to sqlite");
    wait_for_answer(health, "GET /readyz", "not ready: database");
    node.assert_refuses("--dir second code 1", "was moved");
}
