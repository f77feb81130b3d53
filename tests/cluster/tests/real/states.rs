//! What `status` and `events` print in each state of a cluster, with their exit codes.
//!
//! With `LEASEHOLD_WRITE_GOLDEN=1`, the tests write today's output to the files in `golden/`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use leasehold_cluster_tests::{CliOutput, Cluster, ClusterSettings, run_cli, wait_until};
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
use leasehold_proto::v1;
use leasehold_transport::{Identity, Role};

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];
/// How long to wait for the expected output. By then, the lease of a dead node has ended, and every
/// node knows that.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn status_and_events_of_a_cluster_are_as_recorded_in_each_state() {
    // The default lease is long enough for a busy machine. The event log would show the end of a
    // shorter one.
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let (asked, other) = if leader == 1 { (2, 3) } else { (1, 5 - leader) };
    assert_golden("healthy", &mut cluster, asked, "admin").await;

    let id = other.to_string();
    run_cli(&mut cluster, asked, "admin", &["node", "fence", &id, "--reason", "a test"]).await;
    assert_golden("fenced", &mut cluster, other, "admin").await;
    run_cli(&mut cluster, asked, "admin", &["node", "unfence", &id]).await;
    wait_until("the node lends again", SETTLE_TIMEOUT, async || {
        let nodes = cluster.status(asked).await.nodes;
        let mut lends = nodes.iter().filter(|node| node.lease() == v1::LeaseState::Live);
        lends.any(|node| node.node_id == other).then_some(())
    })
    .await;

    cluster.kill_9(other);
    assert_golden("one-node-silent", &mut cluster, asked, "admin").await;
    cluster.kill_9(leader);
    assert_golden("no-majority", &mut cluster, asked, "admin").await;
}

/// The leader gets the request to join, but has no majority to admit the node.
#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_joining_node_is_as_recorded() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &ENTITLED).await;
    cluster.start_node(3);
    let cluster = &mut cluster;
    wait_until(
        "node 3 is joining, and the leader can't admit it",
        SETTLE_TIMEOUT * 3,
        async || {
            let leader = cluster.leader(1).await;
            let follower = 3 - leader;
            cluster.kill_9(follower);
            let via = cluster.layout(leader).ports.peers.to_string();
            let asked = run_cli(cluster, 3, "admin", &["cluster", "join", "--via", &via]).await;
            assert_eq!(asked.code, Some(3), "one of two nodes can't admit another: {asked:?}");
            let is_joining = cluster.status(3).await.standing() == v1::Standing::Joining;
            if !is_joining {
                // The leader had already noticed that it has no majority, and refused. Try again.
                cluster.start_node(follower);
                cluster.wait_until_ready(follower).await;
            }
            is_joining.then_some(())
        },
    )
    .await;
    assert_golden("joining", cluster, 3, "admin").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_for_an_expired_certificate_of_an_operator_is_as_recorded() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &ENTITLED).await;
    let authority = DevelopmentCa::create("Renewed", ValidityPeriod::days(30)).unwrap();
    cluster.trust_ca(&authority);
    let day = Duration::from_secs(86_400);
    let now = SystemTime::now();
    let lapsed = ValidityPeriod { from: now - 3 * day, until: now - day };
    let identity = Identity::new(Role::Admin, "anna");
    let issued =
        authority.issue(&CertificateSubject { identity, hosts: Vec::new(), validity: lapsed });
    let issued = issued.unwrap();
    let certs = cluster.path("certs");
    std::fs::write(certs.join("anna.pem"), issued.certificate).unwrap();
    std::fs::write(certs.join("anna-key.pem"), issued.key).unwrap();
    assert_golden("lapsed-certificate", &mut cluster, 1, "anna").await;
}

/// Waits until `status` and `events` print what the file for this state contains.
async fn assert_golden(state: &str, cluster: &mut Cluster, asked: u64, holder: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/real/golden").join(state);
    let path = path.with_extension("txt");
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    let directory = normalize_line(&cluster.path("").display().to_string());
    let directory = directory.trim_end();
    let began = Instant::now();
    let seen = loop {
        let status = run_cli(cluster, asked, holder, &["status"]).await;
        let events = run_cli(cluster, asked, holder, &["events"]).await;
        let seen = format!(
            "$ leasehold status\n{}\n$ leasehold events\n{}",
            transcript(&status, |text| text.split("\n\n").map(normalize_table).collect()),
            transcript(&events, normalize_log),
        );
        let seen = seen.replace(directory, "DIRECTORY/");
        if seen == expected {
            return;
        }
        if began.elapsed() > SETTLE_TIMEOUT {
            break seen;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    assert!(std::env::var_os("LEASEHOLD_WRITE_GOLDEN").is_some(), "{state} has changed:\n{seen}");
    std::fs::write(path, seen).unwrap();
}

/// What a command has printed, without the parts that differ between runs, and its exit code.
fn transcript(output: &CliOutput, constant: impl Fn(&str) -> String) -> String {
    let CliOutput { code, stdout, stderr } = output;
    let code = code.map_or("none".to_owned(), |code| code.to_string());
    format!("{}{}exit code {code}\n", constant(stdout), constant(stderr))
}

/// Sorts the rows of a table, because their order depends on which node leads.
fn normalize_table(text: &str) -> String {
    let mut rows: Vec<String> = text.lines().map(normalize_line).collect();
    let is_table = rows.first().is_some_and(|head| head.starts_with(|it: char| it.is_uppercase()));
    if is_table {
        rows[1..].sort_unstable();
    }
    rows.concat() + if is_table { "\n" } else { "" }
}

/// Keeps each kind of line once, because the number of elections depends on the machine.
fn normalize_log(text: &str) -> String {
    let lines: BTreeSet<String> = text.lines().map(normalize_line).collect();
    lines.into_iter().collect()
}

/// Replaces ids by `ID` and numbers by `N`, and leaves one space between words.
fn normalize_line(line: &str) -> String {
    let words = line.split_whitespace().map(|word| {
        if word.len() >= 32 && word.bytes().all(|it| it.is_ascii_hexdigit()) {
            return "ID".to_owned();
        }
        let mut constant = String::new();
        for letter in word.chars() {
            match letter.is_ascii_digit() {
                true if constant.ends_with('N') => {}
                true => constant.push('N'),
                false => constant.push(letter),
            }
        }
        constant
    });
    words.collect::<Vec<_>>().join(" ") + "\n"
}
