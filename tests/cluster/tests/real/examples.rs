//! The clients in `examples`, which people copy into their engines: no call is without a license, and
//! the cluster counts exactly the work that the engines have done, whatever happens to its nodes.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, NetworkMode, sleep_checkout_ttl, sleep_for,
};
use serde_json::Value;

use crate::overload::{SCARCE_FEATURE, overload};
use crate::usage::wait_until_billed_once;

pub(crate) const ENTITLED: [(&str, u64); 2] = [("asr.tier1", 20), ("tts.emma", 20)];
/// How long a call lasts on average. Many last longer than a checkout without a renewal, so some move when
/// their node fails.
const CALL_SECONDS: u64 = 12;
/// The same in the long test, so that some calls outlive several faults.
const LONG_CALL_SECONDS: u64 = 20;
/// The party of the engines in the network of a [`NetworkMode::Mesh`].
const ENGINE_PARTY: u64 = 1_000;
/// How long a node is frozen. Engines notice within two seconds that it does not answer.
const PAUSE_DURATION: Duration = Duration::from_secs(3);

/// An engine with ten calls, in the language of its folder below `examples`.
pub(crate) struct ExampleEngine {
    process: Child,
    stdout: BufReader<ChildStdout>,
}

/// What an engine prints at its end.
#[derive(Debug)]
pub(crate) struct ExampleSummary {
    pub(crate) recognitions: u64,
    pub(crate) lapsed: u64,
    pub(crate) moved: u64,
    /// Whether an overloaded node has refused a request of the engine.
    was_refused: bool,
}

impl ExampleEngine {
    /// Starts an engine whose calls begin at the first of these nodes, and waits until they run. `None`: the
    /// tools for this language are not installed.
    pub(crate) async fn start(
        language: &str,
        cluster: &mut Cluster,
        nodes: [u64; 3],
        call_seconds: u64,
    ) -> Option<Self> {
        if !is_prepared(language) {
            println!("skipped: run `examples/{language}/run --prepare` first, as `make test` does");
            return None;
        }
        let nodes = cluster.engine_config_for_party(ENGINE_PARTY, &nodes, "").await.endpoints;
        let addresses: Vec<String> = nodes.into_iter().map(|node| node.address).collect();
        let mut process = Command::new(example_folder(language).join("run"))
            .arg(addresses.join(","))
            .args(cluster.certificate_options("engine"))
            .args(["--features", "asr.tier1,tts.emma", "--calls", "10"])
            .args(["--call-seconds", &call_seconds.to_string()])
            // With these, a JVM needs less processor time to start.
            .env("JAVA_TOOL_OPTIONS", "-XX:+UseSerialGC -XX:TieredStopAtLevel=1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut printed = BufReader::new(process.stdout.take().unwrap());
        let mut line = String::new();
        printed.read_line(&mut line).unwrap();
        if line != "calling\n" {
            // The engine ends when its input does.
            let errors = process.wait_with_output().unwrap().stderr;
            panic!("the calls have not begun: {line}{}", String::from_utf8_lossy(&errors));
        }
        Some(Self { process, stdout: printed })
    }

    /// Ends the calls. Each must always have had a license.
    pub(crate) fn finish(mut self) -> ExampleSummary {
        drop(self.process.stdin.take());
        let mut printed = String::new();
        self.stdout.read_to_string(&mut printed).unwrap();
        let ended = self.process.wait_with_output().unwrap();
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "{printed}{errors}");
        let printed: Value = serde_json::from_str(&printed).unwrap();
        let [recognitions, lapsed, moved] =
            ["recognitions", "lapsed", "moved"].map(|name| printed[name].as_u64().unwrap());
        let was_refused = errors.contains("RESOURCE_EXHAUSTED");
        let ended = ExampleSummary { recognitions, lapsed, moved, was_refused };
        assert_eq!(ended.lapsed, 0, "{errors}");
        ended
    }
}

fn example_folder(language: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    root.join("examples").join(language)
}

/// Whether `examples/LANGUAGE/run --prepare` has installed what the engine needs.
fn is_prepared(language: &str) -> bool {
    let cache = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::home_dir().map(|home| home.join(".cache")));
    let installed = format!("leasehold/{language}-example/installed");
    cache.is_some_and(|cache| cache.join(installed).exists())
}

/// What happens to a node while engines call.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ExampleFault {
    Killed,
    Frozen,
    /// Engines have connections to the node that carry nothing, and then break.
    CutOffFromEngines,
    /// Engines still reach the node.
    CutOffFromNodes,
    /// The engines' client has as much in progress at the node as one client may have.
    Overloaded,
}

/// All faults. Their number and that of the nodes have no common divisor, so that in a long test each node
/// has each fault.
const FAULTS: [ExampleFault; 5] = [
    ExampleFault::Killed,
    ExampleFault::Frozen,
    ExampleFault::CutOffFromEngines,
    ExampleFault::CutOffFromNodes,
    ExampleFault::Overloaded,
];

impl ExampleFault {
    /// Returns when the fault is over.
    async fn inject(self, cluster: &mut Cluster, shape: &ClusterSettings, id: u64) {
        // After the node's lease, its calls move to other nodes.
        let past_lease = Duration::from_millis(shape.timings.lease_ms + 2_000);
        match self {
            Self::Killed => {
                cluster.kill_9(id);
                sleep_for(past_lease).await;
                cluster.start_node(id);
            }
            Self::Frozen => {
                cluster.process(id).pause();
                sleep_for(PAUSE_DURATION).await;
                cluster.process(id).resume();
            }
            Self::CutOffFromEngines => {
                cluster.cut_both_ways(ENGINE_PARTY, id);
                sleep_for(past_lease).await;
                cluster.mesh().route(ENGINE_PARTY, id).reset();
                cluster.heal();
            }
            Self::CutOffFromNodes => {
                [1, 2, 3]
                    .into_iter()
                    .filter(|it| *it != id)
                    .for_each(|it| cluster.cut_both_ways(id, it));
                sleep_for(past_lease).await;
                cluster.heal();
            }
            Self::Overloaded => overload(cluster, id).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_in_python_keeps_its_calls_and_its_bill() {
    assert_calls_and_billing_briefly("python").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_in_javascript_keeps_its_calls_and_its_bill() {
    assert_calls_and_billing_briefly("nodejs").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_in_java_keeps_its_calls_and_its_bill() {
    assert_calls_and_billing_briefly("java").await;
}

/// All three engines at once, with long and with short calls.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten minutes: make slow T=clients"]
async fn engines_in_three_languages_keep_their_calls_and_their_bill_for_ten_minutes() {
    let minutes = std::env::var("LEASEHOLD_MINUTES").ok().and_then(|text| text.parse().ok());
    let lasts = Duration::from_secs(60 * minutes.unwrap_or(10));
    let shape = ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::quick() };
    let languages = ["python", "nodejs", "java"];
    assert_calls_and_billing(shape, &languages, LONG_CALL_SECONDS, &FAULTS, lasts).await;
}

async fn assert_calls_and_billing_briefly(language: &str) {
    let faults = [ExampleFault::Killed, ExampleFault::Frozen, ExampleFault::Killed];
    assert_calls_and_billing(
        ClusterSettings::quick(),
        &[language],
        CALL_SECONDS,
        &faults,
        Duration::ZERO,
    )
    .await;
}

/// Engines call for `lasts`, or until each fault has occurred. Each fault hits another node than the one
/// before.
async fn assert_calls_and_billing(
    shape: ClusterSettings,
    languages: &[&str],
    call_seconds: u64,
    faults: &[ExampleFault],
    lasts: Duration,
) {
    let [recognition, synthesis] =
        ENTITLED.map(|(feature, units)| (feature, units * languages.len() as u64));
    let mut cluster = Cluster::start(shape, 3, &[recognition, synthesis, SCARCE_FEATURE]).await;
    let mut engines = Vec::new();
    // The engines share the nodes, so that each fault hits some calls.
    for (language, nodes) in languages.iter().zip([[1, 2, 3], [2, 3, 1], [3, 1, 2]]) {
        let engine = ExampleEngine::start(language, &mut cluster, nodes, call_seconds).await;
        let Some(engine) = engine else { return };
        engines.push(engine);
    }
    let began = Instant::now();
    let nodes = [1, 2, 3].into_iter().cycle();
    for (before, (id, fault)) in nodes.zip(faults.iter().cycle()).enumerate() {
        if before >= faults.len() && began.elapsed() >= lasts {
            break;
        }
        println!("{:.0?}: node {id}: {fault:?}", began.elapsed());
        fault.inject(&mut cluster, &shape, id).await;
        cluster.wait_until_ready(id).await;
        sleep_checkout_ttl(&shape).await;
    }
    let ended: Vec<ExampleSummary> = engines.into_iter().map(ExampleEngine::finish).collect();
    let done: u64 = ended.iter().map(|engine| engine.recognitions).sum();
    assert!(done > 0 && ended.iter().all(|engine| engine.moved > 0), "{ended:?}");
    let is_overloaded = faults.contains(&ExampleFault::Overloaded);
    assert!(!is_overloaded || ended.iter().any(|engine| engine.was_refused), "{ended:?}");
    wait_until_billed_once(&mut cluster, done).await;
    println!("{done} recognitions, all counted: {ended:?}");
}
