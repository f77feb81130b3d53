//! `leasehold bench`: an A/B benchmark of a node against a bare gRPC echo server that sends the
//! same messages. The workers act as engines, the programs that check out licenses. The grantor is
//! the part of a node that grants licenses from memory.
//!
//! ```text
//!  workers ══ same client code, same TLS ══▶ a node's engines listener ─▶ service ─▶ grantor
//!        └══ same client code, same TLS ══▶ the echo: a ready-made answer
//! ```
//!
//! Both servers run in this process. Each connection is a different client, as in a fleet. Runs
//! against the node and the echo alternate, so a change in the machine's speed affects both. Each
//! round gives a ratio of node to echo, and the result is the median of these ratios. Its distance
//! from 1 is the cost of licensing, and of enforcing the node's per-client limits.

mod echo;
mod load;
mod node;
mod outstanding;
mod report;
mod threads;

use std::time::Duration;

use anyhow::Context;
use echo::EchoServer;
use leasehold_client::connection::Connection;
use leasehold_client::{ClientConfig, Deadlines, Endpoint, Security};
pub use load::Load;
use load::LoadMeasurement;
use node::EmbeddedNode;
pub use outstanding::{Growth, Level, measure_growth};
use report::LatencySamples;
pub use report::{BenchReport, Run, Side, Target};
use threads::{MeasuredServer, run_on_engine_threads};

/// What to measure.
#[derive(Clone, Debug)]
pub struct Plan {
    pub loads: Vec<Load>,
    /// How often each load runs against the node, and against the echo if there is one.
    pub rounds: usize,
    /// The measured time of one run.
    pub run: Duration,
    /// The connections that the workers of one load share.
    pub connections: usize,
    pub target: BenchTarget,
}

/// The node whose checkouts are measured.
#[derive(Clone, Debug)]
pub enum BenchTarget {
    /// A node that is started for this benchmark, compared with an echo.
    Embedded { tls: bool },
    /// A node of a running cluster that grants `feature`. It is not compared with an echo.
    Running { endpoint: Endpoint, security: Security, feature: String },
}

/// How long a load runs before it is measured. One-time work, such as opening connections and
/// loading code, is not part of a checkout's cost.
const WARM_UP: Duration = Duration::from_millis(500);
/// One caller is measured while this load runs, to see whether it has to wait behind other clients.
const BACKGROUND_LOAD: Load = Load { concurrency: 256, items: 1 };
/// The feature that the embedded node grants.
const FEATURE: &str = "asr.tier1";

/// Measures and returns the report. `progress` gets the name of each round before it starts.
///
/// # Errors
/// If the node or the echo can't be started, or if the node does not grant the units.
pub async fn run(plan: &Plan, mut progress: impl FnMut(&str)) -> anyhow::Result<BenchReport> {
    match &plan.target {
        BenchTarget::Embedded { tls } => {
            let max_units_in_use = plan
                .loads
                .iter()
                .chain([&BACKGROUND_LOAD])
                .map(|load| load.concurrency * load.items)
                .max();
            // Ten times as many licenses (units) as are in use at once, so that none is denied.
            let units = 10 * max_units_in_use.context("there is no load to measure")? as u64;
            let default_ttl = None;
            let node = EmbeddedNode::start(*tls, plan.connections, units, default_ttl).await?;
            let echo = EchoServer::start(&node).await?;
            let report = compare_with_echo(plan, &node, &echo, &mut progress).await;
            drop(echo);
            node.stop().await;
            report
        }
        BenchTarget::Running { endpoint, security, feature } => {
            let connections = open_connections(endpoint, security, plan.connections)?;
            let mut runs = Vec::new();
            for load in &plan.loads {
                let mut rounds = Vec::new();
                for round in 1..=plan.rounds {
                    progress(&format!("{load}, round {round} of {}", plan.rounds));
                    let server = MeasuredServer::External;
                    let measurement =
                        load.measure(server, &connections, feature, WARM_UP, plan.run).await?;
                    rounds.push(measurement);
                }
                runs.push(Run::without_echo(load, &rounds));
            }
            let is_encrypted = !matches!(security, Security::Plain);
            let address = Some(endpoint.address.clone());
            let contended_latency = None;
            Ok(BenchReport::new(plan, address, is_encrypted, runs, contended_latency))
        }
    }
}

/// Runs each load against the node and the echo. With TLS, it then measures the latency of one
/// client while other clients keep the node busy.
async fn compare_with_echo(
    plan: &Plan,
    node: &EmbeddedNode,
    echo: &EchoServer,
    progress: &mut impl FnMut(&str),
) -> anyhow::Result<BenchReport> {
    let fleet: Vec<Security> = (0..plan.connections).map(|engine| node.security(engine)).collect();
    let run_against = |server, load| {
        let endpoint =
            if matches!(server, MeasuredServer::Echo) { echo.endpoint() } else { node.endpoint() };
        measure(server, endpoint, fleet.clone(), load, plan.run)
    };
    let mut runs = Vec::new();
    for load in &plan.loads {
        // For each round: the result of the node, and the result of the echo.
        let mut rounds: Vec<(LoadMeasurement, LoadMeasurement)> = Vec::new();
        for round in 1..=plan.rounds {
            progress(&format!("{load}, round {round} of {}", plan.rounds));
            // These futures don't start until they are awaited.
            let node_run = run_against(MeasuredServer::Node, *load);
            let echo_run = run_against(MeasuredServer::Echo, *load);
            // The first run may change the speed of the machine for the second run. So node and
            // echo take turns to run first.
            rounds.push(if round % 2 == 1 {
                let first = node_run.await?;
                (first, echo_run.await?)
            } else {
                let first = echo_run.await?;
                (node_run.await?, first)
            });
        }
        runs.push(Run::with_echo(load, &rounds));
    }
    // Without certificates, the node sees all connections as one client. It could not tell the
    // single caller from the background load, so that measurement needs TLS.
    let is_encrypted = !matches!(node.security(0), Security::Plain);
    let mut contended_latencies = LatencySamples::default();
    let contended_rounds = if is_encrypted { plan.rounds } else { 0 };
    for round in 1..=contended_rounds {
        progress(&format!("one caller beside a crowd, round {round} of {}", plan.rounds));
        // The caller has a certificate that no engine of `fleet` uses.
        let caller_security = vec![node.security(plan.connections)];
        let caller_load = Load { concurrency: 1, items: 1 };
        let caller =
            measure(MeasuredServer::Node, node.endpoint(), caller_security, caller_load, plan.run);
        let (caller_result, background_result) =
            tokio::join!(caller, run_against(MeasuredServer::Node, BACKGROUND_LOAD));
        contended_latencies.append(background_result.and(caller_result)?.latencies);
    }
    let external_address = None;
    let contended_latency = is_encrypted.then(|| contended_latencies.percentiles());
    Ok(BenchReport::new(plan, external_address, is_encrypted, runs, contended_latency))
}

/// Runs a load with one connection for each engine of `fleet`.
async fn measure(
    server: MeasuredServer,
    endpoint: Endpoint,
    fleet: Vec<Security>,
    load: Load,
    run: Duration,
) -> anyhow::Result<LoadMeasurement> {
    run_on_engine_threads(core_count().min(load.concurrency), async move {
        let mut connections = Vec::new();
        for security in &fleet {
            connections.extend(open_connections(&endpoint, security, 1)?);
        }
        load.measure(server, &connections, FEATURE, WARM_UP, run).await
    })
    .await
}

fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn open_connections(
    endpoint: &Endpoint,
    security: &Security,
    count: usize,
) -> anyhow::Result<Vec<Connection>> {
    let config = ClientConfig {
        endpoints: vec![endpoint.clone()],
        learns_nodes: false,
        site: String::new(),
        security: security.clone(),
        deadlines: Deadlines::default(),
    };
    let mut connections = Vec::new();
    // `to_all` opens one connection for each endpoint, and rejects a configuration that names an
    // endpoint twice. So each connection needs its own call.
    for _ in 0..count {
        connections.extend(Connection::to_all(&config)?);
    }
    Ok(connections)
}
