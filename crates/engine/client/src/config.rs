//! The client's configuration and its validation: the addresses of the license server nodes, TLS,
//! and timeouts. An engine (a program that needs licenses) passes a [`ClientConfig`] to
//! [`crate::Client::connect`].

use std::fmt;
use std::path::PathBuf;

use leasehold_transport::{PemSource, TlsError, redacted};
use leasehold_types::names::ClusterId;

/// The configuration of a client.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The nodes that the client knows when it starts, 1 to 64 of them.
    pub endpoints: Vec<Endpoint>,
    /// Enables node discovery: the client asks the `endpoints` for the other nodes of the cluster,
    /// and uses those, too. Nodes of the engine's own site are still tried first. A node that joins
    /// the site gets its share of the engines once it has passed their health checks.
    pub learns_nodes: bool,
    /// The site (data center) where the engine runs. The client tries the nodes of this site first.
    /// Empty means no preference.
    pub site: String,
    pub security: Security,
    pub deadlines: Deadlines,
}

/// The address and site of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// `host:port`. If one address is `host:port/CLUSTER-ID`, the client uses no other cluster.
    pub address: String,
    /// The site of the node. Empty if it is not known.
    pub site: String,
}

impl Endpoint {
    /// The address without a cluster's id.
    #[must_use]
    pub fn host_and_port(&self) -> &str {
        split_address(&self.address).0
    }
}

/// The port at which nodes serve engines, unless it is changed.
const DEFAULT_PORT: u16 = 7400;

/// Addresses as people write them: in a list, or in one text with commas. A host needs no port.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(untagged, expecting = "expected an address, or a list of addresses")]
pub enum AddressList {
    One(String),
    Several(Vec<String>),
}

impl Default for AddressList {
    fn default() -> Self {
        Self::Several(Vec::new())
    }
}

impl AddressList {
    /// The addresses, of which each has a port: its own, or `port`.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Vec<String> {
        let texts = match self {
            Self::One(text) => std::slice::from_ref(text),
            Self::Several(texts) => texts,
        };
        let entries = texts.iter().flat_map(|text| text.split(',')).map(str::trim);
        let complete = |entry: &str| {
            let (host, rest) = entry.split_at(entry.find('/').unwrap_or(entry.len()));
            let has_port = host.contains(':') && !host.ends_with(']');
            if has_port { entry.to_owned() } else { format!("{host}:{port}{rest}") }
        };
        entries.filter(|entry| !entry.is_empty()).map(complete).collect()
    }

    /// Like [`Self::with_port`], for the port of engines.
    #[must_use]
    pub fn with_default_port(&self) -> Vec<String> {
        self.with_port(DEFAULT_PORT)
    }
}

/// How connections are protected.
#[derive(Clone, Debug)]
pub enum Security {
    /// No encryption and no certificates: for tests and loopback.
    Plain,
    Tls(TlsFiles),
}

/// PEM files. The client reads them for each new connection, so a renewed certificate needs no
/// restart.
#[derive(Clone)]
pub struct TlsFiles {
    /// The certificate authority that signed the nodes' certificates.
    pub ca: PathBuf,
    /// The files with the engine's certificate and with its key, in this order. `None` if the nodes
    /// require no client certificates.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The name expected in the nodes' certificates. By default, the host of the endpoint.
    pub server_name: Option<String>,
}

/// Like [`TlsFiles`], but each part may be given as bytes, such as a key from a secret store. See
/// [`crate::Client::connect_with_tls`].
#[derive(Clone, Debug)]
pub struct TlsSources {
    /// The certificate authority that signed the nodes' certificates.
    pub ca: PemSource,
    /// The engine's certificate and its key, in this order. `None` if the nodes require no client
    /// certificates.
    pub identity: Option<(PemSource, PemSource)>,
    /// The name expected in the nodes' certificates. By default, the host of the endpoint.
    pub server_name: Option<String>,
}

impl Security {
    /// `None` for plain text.
    pub(crate) fn tls_sources(&self) -> Option<TlsSources> {
        let Self::Tls(TlsFiles { ca, identity, server_name }) = self.clone() else { return None };
        let identity =
            identity.map(|(certificate, key)| (PemSource::File(certificate), PemSource::File(key)));
        Some(TlsSources { ca: PemSource::File(ca), identity, server_name })
    }
}

/// Hides a key that was given in place of its path.
impl fmt::Debug for TlsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let identity =
            self.identity.as_ref().map(|(certificate, key)| (redacted(certificate), redacted(key)));
        f.debug_struct("TlsFiles")
            .field("ca", &redacted(&self.ca))
            .field("identity", &identity)
            .field("server_name", &self.server_name)
            .finish()
    }
}

/// The client's timeouts, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadlines {
    /// Time to open a connection to a node. Default 1000.
    pub connect_ms: u64,
    /// Time for one attempt of an RPC. If a checkout may wait for free licenses, its `wait_ms` is
    /// added. Default 2000: a node promises an answer within 500 ms, and the rest is for a slow
    /// network.
    pub call_ms: u64,
    /// Time for all attempts of a checkout together, again plus its `wait_ms`. Default 5000: enough
    /// for a failed node, an election and an attempt at another node.
    pub checkout_ms: u64,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self { connect_ms: 1_000, call_ms: 2_000, checkout_ms: 5_000 }
    }
}

/// The maximum number of nodes that a client knows. No cluster is nearly as large, so a longer list
/// is a mistake.
pub(crate) const ENDPOINTS_MAX: usize = 64;

/// The longest deadline that makes sense: ten minutes.
const DEADLINE_MS_MAX: u64 = 600_000;

/// A setting that can't be used.
#[derive(Debug, thiserror::Error)]
pub enum InvalidConfig {
    #[error("endpoints has {count} entries, expected 1 to {ENDPOINTS_MAX}")]
    EndpointCount { count: usize },
    #[error(
        "endpoint address `{address}` is not valid: expected host:port, or host:port/CLUSTER-ID with one id for all"
    )]
    Address { address: String },
    #[error("endpoint address `{address}` is listed twice")]
    RepeatedAddress { address: String },
    #[error("{name} = {value} is out of range: expected 1 to {DEADLINE_MS_MAX}")]
    Deadline { name: &'static str, value: u64 },
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("server_name `{name}` is not a host name")]
    ServerName { name: String },
    #[error("the folder {} can't be used: {problem}", folder.display())]
    Folder { folder: PathBuf, problem: String },
    #[error("the operating system gave no random bytes: {0}")]
    Random(String),
}

impl ClientConfig {
    /// The cluster that an address names.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.endpoints.iter().find_map(|endpoint| split_address(&endpoint.address).1?.parse().ok())
    }

    /// Checks everything that can be checked without a connection.
    ///
    /// # Errors
    /// If a setting is invalid. The error names the setting and its value.
    pub fn validate(&self) -> Result<(), InvalidConfig> {
        let count = self.endpoints.len();
        if count == 0 || count > ENDPOINTS_MAX {
            return Err(InvalidConfig::EndpointCount { count });
        }
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            let address = &endpoint.address;
            let (host_and_port, cluster) = split_address(address);
            let has_other_cluster = cluster
                .is_some_and(|id| id.parse().ok().is_none_or(|id| Some(id) != self.cluster()));
            if !is_host_and_port(host_and_port) || has_other_cluster {
                return Err(InvalidConfig::Address { address: address.clone() });
            }
            if self.endpoints[..index].iter().any(|earlier| earlier.address == *address) {
                return Err(InvalidConfig::RepeatedAddress { address: address.clone() });
            }
        }
        let Deadlines { connect_ms, call_ms, checkout_ms } = self.deadlines;
        for (name, value) in
            [("connect_ms", connect_ms), ("call_ms", call_ms), ("checkout_ms", checkout_ms)]
        {
            if value == 0 || value > DEADLINE_MS_MAX {
                return Err(InvalidConfig::Deadline { name, value });
            }
        }
        Ok(())
    }
}

/// Splits the cluster's id off an address.
pub(crate) fn split_address(address: &str) -> (&str, Option<&str>) {
    address.split_once('/').map_or((address, None), |(address, id)| (address, Some(id)))
}

fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_valid_host = !host.is_empty() && !host.contains(['/', '@', ' ', '?', '#']);
    is_valid_host && port.parse::<u16>().is_ok_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(addresses: &[&str]) -> ClientConfig {
        let endpoint =
            |address: &&str| Endpoint { address: (*address).to_owned(), site: String::new() };
        ClientConfig {
            endpoints: addresses.iter().map(endpoint).collect(),
            learns_nodes: true,
            site: String::new(),
            security: Security::Plain,
            deadlines: Deadlines::default(),
        }
    }

    #[test]
    fn an_address_is_a_host_and_a_port() {
        config(&["127.0.0.1:7569", "node-1.east.example:7569", "[::1]:7569"]).validate().unwrap();
        for bad in ["", "host", "host:", ":7569", "host:0", "host:99999", "http://host:1/"] {
            let error = config(&[bad]).validate().unwrap_err().to_string();
            assert!(error.contains(&format!("`{bad}`")), "{bad}: {error}");
        }
    }

    #[test]
    fn a_list_may_have_spaces_and_hosts_without_ports() {
        let list = AddressList::One("a:1, b ,[::1],c/ID,".to_owned());
        assert_eq!(list.with_default_port(), ["a:1", "b:7400", "[::1]:7400", "c:7400/ID"]);
    }

    #[test]
    fn an_error_names_the_invalid_setting() {
        let error = config(&[]).validate().unwrap_err().to_string();
        assert_eq!(error, "endpoints has 0 entries, expected 1 to 64");
        let error = config(&["a:1", "b:1", "a:1"]).validate().unwrap_err().to_string();
        assert_eq!(error, "endpoint address `a:1` is listed twice");
        let mut config = config(&["a:1"]);
        config.deadlines.call_ms = 0;
        let error = config.validate().unwrap_err().to_string();
        assert_eq!(error, "call_ms = 0 is out of range: expected 1 to 600000");
    }
}
