//! The conformance runner for the Rust SDK: a line-based command interpreter around the client.
//!
//! The conformance suite plays the same scenarios against the SDK of each language. It starts this
//! program, writes one command per line to its standard input, and compares the line that it prints
//! with the expected result. Commands refer to checkouts by names that the scenario chooses.
//! `tests/system/conformance/README.md` lists the commands.

#![allow(clippy::print_stdout, clippy::unwrap_used)] // A mistake in a scenario ends the runner.

use std::collections::HashMap;
use std::error::Error;
use std::hint::black_box;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use leasehold_client::{
    CheckError, CheckoutError, CheckoutOptions, Client, ClientConfig, ClientState, ClientStatus,
    ClusterCheck, Deadlines, Denial, Endpoint, Guard, GuardProbe, Observer, PolicyRule, Security,
    TlsFiles, Usage, Use, VendorKeys, rule_name,
};
use leasehold_clock::Clock;
use tokio::runtime::Builder;
use tokio::task::{JoinHandle, JoinSet};

#[derive(Default)]
struct RunnerEngine {
    client: Option<Client>,
    /// For the next `open`.
    vendor_keys: Vec<Vec<u8>>,
    pending_checkouts: HashMap<String, JoinHandle<Result<Guard, CheckoutError>>>,
    guards: HashMap<String, Guard>,
    /// Unlike the guards, the probes stay after the check-in, so that `valid` and `left` still
    /// work.
    probes: HashMap<String, LicenseProbe>,
    changes: Arc<ValidityChanges>,
}

struct LicenseProbe {
    guard_number: u64,
    probe: Arc<GuardProbe>,
}

/// Records each change between "valid" and "lapsed", by the number of the guard.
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
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut engine = RunnerEngine::default();
    for line in std::io::stdin().lines().map(Result::unwrap) {
        let tokens: Vec<&str> = line.split(' ').collect();
        println!(
            "{}",
            runtime.block_on(engine.execute(&tokens)).unwrap_or_else(|| "ok".to_owned())
        );
    }
    assert_eq!(runtime.block_on(engine.close("60000")), None);
}

impl RunnerEngine {
    /// Runs one command, and returns the line to print. `None` stands for `ok`.
    async fn execute(&mut self, tokens: &[&str]) -> Option<String> {
        match *tokens {
            ["trust", ref files @ ..] => {
                self.vendor_keys = files.iter().map(|file| std::fs::read(file).unwrap()).collect();
            }
            ["open", nodes, site, call_ms, checkout_ms, ref files @ ..] => {
                let config = client_config(nodes, site, [call_ms, checkout_ms], files);
                match self.connect(&config) {
                    Ok(client) => self.client = Some(client),
                    Err(error) => return Some(format!("invalid {error}")),
                }
            }
            ["open-folder", folder, site, ref state_dir @ ..] => {
                let opened = Client::open(folder, site).and_then(|client| {
                    state_dir.iter().try_for_each(|folder| client.set_state_dir(folder))?;
                    self.client = Some(client);
                    Ok(())
                });
                return opened.err().map(|error| format!("invalid {error}"));
            }
            ["check" | "checkout" | "start", ..] if self.client.is_none() => {
                return Some("closed".to_owned());
            }
            [command @ ("checkout" | "optional"), name, ref terms @ ..] => {
                self.start_checkout(name, terms, command == "optional");
                return Some(self.await_checkout(name).await);
            }
            ["start", name, ref terms @ ..] => self.start_checkout(name, terms, false),
            ["answer", name] => return Some(self.await_checkout(name).await),
            ["cancel", name] => self.pending_checkouts[name].abort(),
            ["report", name, feature, recognitions, syntheses, cpa_results] => {
                return self.report(name, feature, [recognitions, syntheses, cpa_results]);
            }
            ["checkin", name] => drop(self.guards.remove(name)),
            ["checkin-wait", name] => self.guards.remove(name).unwrap().checkin().await.unwrap(),
            ["flush"] => assert!(self.client().try_flush().await),
            ["close", ref ms @ ..] => return self.close(ms.first().unwrap_or(&"60000")).await,
            ["crowd", callers] => self.crowd(callers, "1").await,
            // For a language without `fork`, the suite only requires starting some program.
            ["fork", _] => assert!(std::process::Command::new("true").status().unwrap().success()),
            ["time-calls", times, callers] => {
                let started_at = Instant::now();
                self.crowd(callers, times).await;
                return Some(started_at.elapsed().as_nanos().to_string());
            }
            ["time-valid", name, times] => {
                let guard = &self.guards[name];
                let started_at = Instant::now();
                assert!((0..parse_number(times)).all(|_| black_box(guard).is_valid()));
                return Some(started_at.elapsed().as_nanos().to_string());
            }
            _ => return Some(self.ask(tokens).await),
        }
        None
    }

    /// Runs a command that changes nothing.
    async fn ask(&self, tokens: &[&str]) -> String {
        match *tokens {
            ["check"] => self.check().await,
            ["sites"] => match self.client().check_sites().await {
                Ok(sites) => {
                    let sites = sites.iter().map(|it| format!("{} {}", it.site, it.reach.name()));
                    Vec::from_iter(sites).join(" ")
                }
                Err(error) => format!("unavailable {error}"),
            },
            ["state"] => {
                let ClientState { node, site, grants, denials, lapses, .. } =
                    self.client().state().await;
                format!("{node} {site} {grants} {denials} {lapses}")
            }
            ["counts"] => {
                let ClientStatus { asking, active, lapsed, ending } = self.client().status().await;
                format!("{asking} {active} {lapsed} {ending}")
            }
            ["valid", name] => {
                if self.probes[name].probe.is_valid() { "yes" } else { "no" }.to_owned()
            }
            ["left", name] => self.probes[name].probe.left_ms().to_string(),
            ["eviction", name] => describe_rule(self.probes[name].probe.eviction()),
            ["changes", name] => {
                self.changes.0.lock().unwrap()[&self.probes[name].guard_number].join(" ")
            }
            _ => "unknown command".to_owned(),
        }
    }

    async fn crowd(&self, callers: &str, times: &str) {
        let callers =
            (0..parse_number(callers)).map(|_| make_calls(self.client(), parse_number(times)));
        callers.collect::<JoinSet<()>>().join_all().await;
    }

    fn connect(&self, config: &ClientConfig) -> Result<Client, Box<dyn Error>> {
        let observer: Option<Arc<dyn Observer>> = Some(self.changes.clone());
        if self.vendor_keys.is_empty() {
            return Ok(Client::connect_with(config, Clock::Steady, observer)?);
        }
        let keys = VendorKeys::parse(&self.vendor_keys)?;
        Ok(Client::connect_trusting_with(config, keys, None, Clock::Steady, observer)?)
    }

    async fn check(&self) -> String {
        match self.client().check().await {
            Ok(check) => {
                let vendor = if check.is_vendor_verified { "verified" } else { "unverified" };
                let names: Vec<_> =
                    check.features.into_iter().map(|feature| feature.name).collect();
                let features = names.join(" ");
                let state = if check.is_provisional { "provisional" } else { "current" };
                let ClusterCheck { address, cluster_id, site, .. } = check;
                format!("{address} {cluster_id} {site} {vendor} {state} {features}")
            }
            Err(CheckError::Denied(denial)) => describe_denial(denial),
            Err(error) => format!("unavailable {error}"),
        }
    }

    /// Reports usage. Returns the line to print if that fails.
    fn report(&self, name: &str, feature: &str, counts: [&str; 3]) -> Option<String> {
        let [recognitions, syntheses, cpa_results] = counts.map(parse_number);
        let Some(guard) = self.guards.get(name) else {
            return Some("invalid checked in".to_owned());
        };
        let result = guard.report(feature, Usage { recognitions, syntheses, cpa_results });
        result.err().map(|error| format!("invalid {error}"))
    }

    fn client(&self) -> Client {
        self.client.clone().unwrap()
    }

    /// `terms` has the form `FEATURE=UNITS,... [TENANT]`.
    fn start_checkout(&mut self, name: &str, terms: &[&str], is_optional: bool) {
        let client = self.client();
        let lines = terms[0].to_owned();
        let tenant = terms[1..].concat();
        let started = tokio::spawn(async move {
            let lines = lines.split(',').map(|line| line.split_once('=').unwrap());
            let lines: Vec<_> =
                lines.map(|(feature, units)| (feature, parse_number(units))).collect();
            if is_optional {
                client.checkout_optional(&tenant, &lines, CheckoutOptions::default()).await
            } else {
                client.checkout_for(&tenant, &lines, CheckoutOptions::default()).await
            }
        });
        self.pending_checkouts.insert(name.to_owned(), started);
    }

    async fn await_checkout(&mut self, name: &str) -> String {
        match self.pending_checkouts.remove(name).unwrap().await {
            Ok(Ok(guard)) => {
                let probe = LicenseProbe { guard_number: guard.number(), probe: guard.probe() };
                self.probes.insert(name.to_owned(), probe);
                self.guards.insert(name.to_owned(), guard);
                "granted".to_owned()
            }
            Ok(Err(CheckoutError::Denied(denial))) => describe_denial(denial),
            Ok(Err(error)) => format!("unavailable {error}"),
            Err(_) => "canceled".to_owned(),
        }
    }

    /// Returns the line to print if that fails.
    async fn close(&mut self, limit_ms: &str) -> Option<String> {
        self.guards.clear();
        // The next client numbers its guards from the start.
        self.changes = Arc::default();
        let limit = Duration::from_millis(parse_number(limit_ms));
        let flushed = self.client.take()?.flush_within(limit).await;
        flushed.err().map(|error| format!("unavailable {error}"))
    }
}

fn describe_rule(rule: Option<PolicyRule>) -> String {
    rule.map_or_else(|| "NONE".to_owned(), |rule| rule_name(rule).to_uppercase())
}

fn describe_denial(denial: Denial) -> String {
    let rule =
        denial.rule().map(|rule| format!(" {}", describe_rule(Some(rule)))).unwrap_or_default();
    format!(
        "denied {} {} {} {} {} {}{rule}",
        denial.reason_name(),
        denial.retry_after_ms,
        denial.feature.unwrap_or_default(),
        denial.units_in_use,
        denial.units_frozen,
        denial.units_entitled,
    )
}

/// Simulates one phone call: a checkout, one recognition, and the check-in.
async fn make_calls(client: Client, times: u64) {
    for _ in 0..times {
        let guard = client.checkout(&[("asr.tier1", 1)]).await.unwrap();
        guard.usage("asr.tier1", Usage { recognitions: 1, ..Usage::default() });
        guard.checkin().await.unwrap();
    }
}

/// `nodes` has the form `HOST:PORT@SITE,...`. `files` is empty, or the CA, certificate and key.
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
