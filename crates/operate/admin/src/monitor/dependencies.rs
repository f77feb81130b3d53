//! Health probes for a node's external dependencies, such as DNS, file descriptors and threads.
//!
//! Most dependencies report their health when an actor uses them. The monitor calls this module on
//! each tick. It probes the dependencies that no actor uses regularly, and publishes the state of
//! all dependencies as a metric and in the log.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use leasehold_consensus::{Consensus, ExpectedPeer};
use leasehold_host::{DependencyHealth, run_on_new_thread};
use leasehold_node::dependencies::{Dependencies, Dependency};
use leasehold_transport::{Connector, PeerConnector, RecentRejections};
use metrics::gauge;
use tokio::time::Instant;
use tower::Service;

/// How often each name is looked up, at most.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// In a large cluster, each name is looked up less often, so that a node averages two lookups a
/// second at most.
const MIN_LOOKUP_SPACING: Duration = Duration::from_millis(500);
/// How often the node tests that it can start a thread, and connects to addresses that have
/// changed.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for connecting to a changed address. It ends before the next probe.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct DependencyMonitor {
    dependencies: Dependencies,
    connector: Connector,
    resolver_health: DependencyHealth,
    open_files: DependencyHealth,
    threads: DependencyHealth,
    pub(super) network: DependencyHealth,
    /// The HTTP listeners, each with the connections that it has recently rejected. A listener is
    /// reported as failing if a client, such as a stalled scraper, has hit its connection limit.
    listeners: Vec<(RecentRejections, DependencyHealth)>,
    probe_due: Instant,
    /// The dependencies whose failure was logged.
    logged_failures: BTreeSet<Dependency>,
}

impl DependencyMonitor {
    /// `connector` must be the one that connects to other nodes.
    pub fn new(
        dependencies: Dependencies,
        connector: Connector,
        listeners: Vec<(Dependency, RecentRejections)>,
    ) -> Self {
        let track = |(clients, rejections)| (rejections, dependencies.track(clients));
        Self {
            resolver_health: dependencies.track(Dependency::Resolver),
            open_files: dependencies.track(Dependency::OpenFiles),
            threads: dependencies.track(Dependency::Threads),
            network: dependencies.track(Dependency::Network),
            listeners: listeners.into_iter().map(track).collect(),
            dependencies,
            connector: connector.with_timeout(CONNECT_TIMEOUT).without_fallback(),
            probe_due: Instant::now(),
            logged_failures: BTreeSet::new(),
        }
    }

    pub(super) async fn probe(&mut self, consensus: &Consensus) {
        let status = consensus.status();
        let members = status.voters.iter().chain(&status.learners);
        let others = members.filter(|(node, _)| **node != consensus.node());
        let addresses: Vec<&str> = others.clone().map(|(_, peer)| peer.address.as_str()).collect();
        self.refresh_addresses(&addresses);
        for (rejections, health) in &self.listeners {
            let mut recent = rejections.list().into_iter();
            let over_limit = recent.find(|rejected| rejected.reason == "too_many_connections");
            health.set_failure(
                over_limit.map(|rejected| format!("{} has too many open", rejected.address)),
            );
        }
        // Opening any file shows whether the process has a file descriptor left.
        self.open_files.record(&File::open("/dev/null"));
        if self.probe_due <= Instant::now() {
            self.probe_due = Instant::now() + PROBE_INTERVAL;
            for (node, peer) in others {
                self.probe_if_changed(&peer.address, consensus.expected_peer(Some(*node)));
            }
            self.threads.record(&run_on_new_thread("probe", || ()).await);
        }
    }

    /// Keeps the addresses of the other nodes fresh, so that they are known when DNS fails.
    fn refresh_addresses(&self, addresses: &[&str]) {
        let resolver = self.connector.resolver();
        let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
        for address in addresses {
            resolver.refresh(address, LOOKUP_INTERVAL.max(MIN_LOOKUP_SPACING * count));
        }
        let failure = addresses.iter().find_map(|address| resolver.failure(address));
        self.resolver_health.set_failure(failure.map(|error| error.to_string()));
    }

    /// Makes a test connection in the background if a node's name resolves to a new address. Open
    /// connections keep using the old address, so a wrong DNS answer would otherwise stay
    /// unnoticed. The resolver records the result.
    fn probe_if_changed(&self, address: &str, expected: ExpectedPeer) {
        if self.connector.resolver().is_answer_unproven(address)
            && let Ok(uri) = format!("http://{address}").parse()
        {
            tokio::spawn(
                PeerConnector::without_logging(self.connector.clone(), expected).call(uri),
            );
        }
    }

    /// Sets the metric, and logs when a failure begins or ends.
    pub(super) fn publish(&mut self) {
        let failing = self.dependencies.failing();
        for dependency in Dependency::ALL {
            let name = dependency.name();
            let cause = failing.get(&dependency);
            gauge!("leasehold_dependency_failing", "dependency" => name)
                .set(f64::from(u8::from(cause.is_some())));
            match cause {
                Some(cause) if self.logged_failures.insert(dependency) => {
                    tracing::warn!(
                        dependency = name,
                        "this node {}: {cause}",
                        dependency.symptom()
                    );
                }
                None if self.logged_failures.remove(&dependency) => {
                    tracing::info!(dependency = name, "a dependency of this node works again");
                }
                Some(_) | None => {}
            }
        }
    }
}
