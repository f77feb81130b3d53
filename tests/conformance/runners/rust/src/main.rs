//! The runner of the Rust SDK. `tests/conformance/README.md` lists the commands.

#![allow(clippy::print_stdout, clippy::unwrap_used)] // A mistake in a scenario ends the runner.

use std::collections::HashMap;
use std::hint::black_box;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use leasehold_client::{
    CheckoutError, CheckoutOptions, Client, ClientConfig, Deadlines, Endpoint, Guard, GuardProbe,
    Observer, Security, TlsFiles, Usage, Use,
};
use leasehold_clock::Clock;
use tokio::runtime::Builder;
use tokio::task::{JoinHandle, JoinSet};

#[derive(Default)]
struct RunnerEngine {
    client: Option<Client>,
    pending_checkouts: HashMap<String, JoinHandle<Result<Guard, CheckoutError>>>,
    guards: HashMap<String, Guard>,
    /// These stay after the check-in.
    probes: HashMap<String, (u64, Arc<GuardProbe>)>,
    changes: Arc<ValidityChanges>,
}

#[derive(Default)]
struct ValidityChanges(Mutex<HashMap<u64, Vec<&'static str>>>);

impl Observer for ValidityChanges {
    fn on_use(&self, event: &Use) {
        let (guard, change) = match *event {
            Use::Began { guard, .. } => (guard, "valid"),
            Use::Lapsed { guard, .. } => (guard, "lapsed"),
            Use::Extended { .. } | Use::Ended { .. } => return,
        };
        self.0.lock().unwrap().entry(guard).or_default().push(change);
    }
}

fn main() {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut engine = RunnerEngine::default();
    for line in std::io::stdin().lines().map(Result::unwrap) {
        let words: Vec<&str> = line.split(' ').collect();
        println!("{}", runtime.block_on(engine.execute(&words)).unwrap_or_else(|| "ok".to_owned()));
    }
    runtime.block_on(engine.close());
}

impl RunnerEngine {
    /// `None` stands for `ok`.
    async fn execute(&mut self, words: &[&str]) -> Option<String> {
        match *words {
            ["open", nodes, site, call_ms, checkout_ms, ref files @ ..] => {
                let config = client_config(nodes, site, [call_ms, checkout_ms], files);
                match Client::connect_with(&config, Clock::Steady, Some(self.changes.clone())) {
                    Ok(client) => self.client = Some(client),
                    Err(error) => return Some(format!("invalid {error}")),
                }
            }
            ["checkout" | "start", ..] if self.client.is_none() => {
                return Some("closed".to_owned());
            }
            ["checkout", name, lines] => {
                self.start_checkout(name, lines);
                return Some(self.await_checkout(name).await);
            }
            ["start", name, lines] => self.start_checkout(name, lines),
            ["answer", name] => return Some(self.await_checkout(name).await),
            ["cancel", name] => self.pending_checkouts[name].abort(),
            ["valid", name] => {
                return Some(if self.probes[name].1.is_valid() { "yes" } else { "no" }.to_owned());
            }
            ["left", name] => return Some(self.probes[name].1.left_ms().to_string()),
            ["changes", name] => {
                return Some(self.changes.0.lock().unwrap()[&self.probes[name].0].join(" "));
            }
            ["report", name, feature, recognitions, syntheses, cpa_results] => {
                let [recognitions, syntheses, cpa_results] =
                    [recognitions, syntheses, cpa_results].map(parse_number);
                let Some(guard) = self.guards.get(name) else {
                    return Some("invalid checked in".to_owned());
                };
                let reported =
                    guard.report(feature, Usage { recognitions, syntheses, cpa_results });
                return reported.err().map(|error| format!("invalid {error}"));
            }
            ["checkin", name] => drop(self.guards.remove(name)),
            ["checkin-wait", name] => self.guards.remove(name).unwrap().checkin().await.unwrap(),
            ["counts"] => {
                let it = self.client().status().await;
                return Some(format!("{} {} {} {}", it.asking, it.active, it.lapsed, it.ending));
            }
            ["flush"] => assert!(self.client().try_flush().await),
            ["close"] => self.close().await,
            ["crowd", calls] => {
                let calls: JoinSet<()> =
                    (0..parse_number(calls)).map(|_| make_call(self.client())).collect();
                calls.join_all().await;
            }
            ["fork", _] => assert!(std::process::Command::new("true").status().unwrap().success()),
            ["time-calls", times] => {
                let began = Instant::now();
                for _ in 0..parse_number(times) {
                    make_call(self.client()).await;
                }
                return Some(began.elapsed().as_nanos().to_string());
            }
            ["time-valid", name, times] => {
                let (guard, began) = (&self.guards[name], Instant::now());
                assert!((0..parse_number(times)).all(|_| black_box(guard).is_valid()));
                return Some(began.elapsed().as_nanos().to_string());
            }
            _ => return Some("unknown command".to_owned()),
        }
        None
    }

    fn client(&self) -> Client {
        self.client.clone().unwrap()
    }

    fn start_checkout(&mut self, name: &str, lines: &str) {
        let (client, lines) = (self.client(), lines.to_owned());
        let started = tokio::spawn(async move {
            let lines = lines.split(',').map(|line| line.split_once('=').unwrap());
            let lines: Vec<_> =
                lines.map(|(feature, units)| (feature, parse_number(units))).collect();
            client.checkout_with(&lines, CheckoutOptions::default()).await
        });
        self.pending_checkouts.insert(name.to_owned(), started);
    }

    async fn await_checkout(&mut self, name: &str) -> String {
        match self.pending_checkouts.remove(name).unwrap().await {
            Ok(Ok(guard)) => {
                self.probes.insert(name.to_owned(), (guard.number(), guard.probe()));
                self.guards.insert(name.to_owned(), guard);
                "granted".to_owned()
            }
            Ok(Err(CheckoutError::Denied(it))) => format!(
                "denied {} {} {} {} {} {}",
                it.reason.as_str_name().trim_start_matches("REASON_"),
                it.retry_after_ms,
                it.feature.unwrap_or_default(),
                it.units_in_use,
                it.units_frozen,
                it.units_entitled,
            ),
            Ok(Err(error)) => format!("unavailable {error}"),
            Err(_) => "canceled".to_owned(),
        }
    }

    async fn close(&mut self) {
        self.guards.clear();
        if let Some(client) = self.client.take() {
            assert!(client.try_flush().await);
        }
    }
}

async fn make_call(client: Client) {
    let guard = client.checkout(&[("asr.tier1", 1)]).await.unwrap();
    guard.usage("asr.tier1", Usage { recognitions: 1, ..Usage::default() });
    guard.checkin().await.unwrap();
}

fn client_config(nodes: &str, site: &str, deadlines: [&str; 2], files: &[&str]) -> ClientConfig {
    let nodes = nodes.split(',').map(|node| node.split_once('@').unwrap());
    let nodes =
        nodes.map(|(address, site)| Endpoint { address: address.into(), site: site.into() });
    let security = match files {
        [ca, certificate, key] => {
            let identity = Some((certificate.into(), key.into()));
            Security::Tls(TlsFiles { ca: ca.into(), identity, server_name: None })
        }
        _ => Security::Plain,
    };
    let [call_ms, checkout_ms] = deadlines.map(parse_number);
    let deadlines = Deadlines { call_ms, checkout_ms, ..Deadlines::default() };
    ClientConfig {
        endpoints: nodes.collect(),
        learns_nodes: true,
        site: site.into(),
        security,
        deadlines,
    }
}

fn parse_number(text: &str) -> u64 {
    text.parse().unwrap()
}
