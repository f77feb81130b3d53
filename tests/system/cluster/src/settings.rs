//! The settings of a test [`Cluster`](crate::Cluster): its timings, network, snapshots and
//! certificates. Tests start from [`ClusterSettings::standard`] or [`ClusterSettings::quick`], and
//! override single fields.

use leasehold_ledger::time::Timings;
use leasehold_wire::v1;

/// The settings of a test cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSettings {
    pub timings: Timings,
    /// Engines connect without TLS. This is for tests with many connections, where handshakes would
    /// take too long.
    pub has_plain_engines: bool,
    pub network_mode: NetworkMode,
    /// Nodes and engines address nodes by host names. Only the name servers of
    /// [`ClusterDependencies`](crate::surroundings::ClusterDependencies) resolve them.
    pub has_host_names: bool,
    /// Log entries between two snapshots. `None`: the default.
    pub snapshot_every: Option<u64>,
    /// Whether entries stay in the log after a snapshot. Without them, a new node needs a snapshot.
    pub keeps_log: bool,
    /// The length of a day when nodes count the days since their last contact with the vendor. 0
    /// means 24 hours.
    pub contact_day_ms: u64,
    /// Certificates are generated for the node ids from 1 to this one.
    pub max_node_id: u64,
    /// Years before and after today in which the certificates are valid; 0: one day.
    pub certificate_years: u32,
}

/// How nodes and engines (SDK clients) connect to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkMode {
    /// Over loopback.
    Direct,
    /// Over loopback, with the same addresses in every run. Stored data directories contain these
    /// addresses.
    Fixed,
    /// Through proxies that can cut and delay connections: see
    /// [`Cluster::mesh`](crate::Cluster::mesh).
    Mesh,
    /// Each node is in a network namespace of its own. This process must have its own network
    /// namespace, too.
    Namespaces,
}

impl ClusterSettings {
    /// The timings, as an operator sends them to a node.
    #[must_use]
    pub fn proto_timings(&self) -> v1::Timings {
        let timings = &self.timings;
        v1::Timings {
            lease_ms: timings.lease_ms,
            heartbeat_ms: timings.heartbeat_ms,
            checkout_ttl_ms: timings.checkout_ttl_ms,
            clock_drift_ppm: timings.clock_drift_ppm,
            margin_ms: timings.margin_ms,
            election_max_ms: timings.election_max_ms,
        }
    }

    /// The default settings of the product.
    #[must_use]
    pub fn standard() -> Self {
        Self {
            timings: Timings::default(),
            has_plain_engines: false,
            network_mode: NetworkMode::Direct,
            has_host_names: false,
            snapshot_every: None,
            keeps_log: true,
            contact_day_ms: 0,
            max_node_id: 5,
            certificate_years: 0,
        }
    }

    /// Node leases of about 3 s and checkouts of 8 s, for tests that wait until these expire. They
    /// are about the shortest that `validate()` accepts if the election timeout must be long enough
    /// for a busy machine with two cores.
    #[must_use]
    pub fn quick() -> Self {
        let timings = Timings {
            lease_ms: 3_200,
            heartbeat_ms: 300,
            checkout_ttl_ms: 8_000,
            margin_ms: 100,
            election_max_ms: 600,
            ..Timings::default()
        };
        Self { timings, ..Self::standard() }
    }
}
