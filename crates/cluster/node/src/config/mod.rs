//! A node's configuration: one TOML file, read once at the start.
//!
//! Unknown keys are rejected, and the error names the line. [`NodeConfig::validate`] checks values
//! that depend on each other. Relative paths start at the file's own directory. The documented
//! example is `deploy/node.example.toml`.

mod cluster;
mod dashboard;
mod error;
mod file;
mod listener;
mod revoked;
mod settings;
mod vendor_key;

use std::path::{Path, PathBuf};

use leasehold_history::calendar::Calendar;
use leasehold_ledger::SupportedLevels;
use leasehold_ledger::command::{Announcement, Provenance};
use leasehold_ledger::id::{Address, NodeId, NodeName, ProcessId, ShortText, SiteName};
use leasehold_ledger::time::Timings;
use leasehold_storage::DataDirectory;
use leasehold_transport::ListenerKind;
use leasehold_types::file_text::{self, has_unexpanded_tilde};
use leasehold_types::limits::SETTINGS_FILE_BYTES_MAX;
use leasehold_vendor_client::CloudSettings;
use serde::Deserialize;

use self::file::ConfigFile;
use crate::formation::Formation;
use crate::host::collect_host_info;
use crate::random::random;

pub use cluster::{ClusterConfig, Machine, host_of};
pub use dashboard::{DashboardOptions, PublicUrl};
pub use error::{ConfigError, InvalidConfig};
pub use file::{DEFAULT_ADMIN_PORT, DEFAULT_ENGINES_PORT};
pub use listener::{ListenerConfig, TlsConfig};
pub use revoked::RevokedFile;
pub use settings::{DefaultValue, Setting};
pub use vendor_key::{VendorKeyError, read_vendor_key};

/// The whole configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    pub node: NodeSettings,
    /// `None`: operators found and join the cluster, and give each node its certificate.
    pub cluster: Option<ClusterConfig>,
    /// Where engines (the licensed programs) check out license units (gRPC).
    pub engines: ListenerConfig,
    /// Where operators are served (gRPC).
    pub admin: ListenerConfig,
    /// Where other nodes connect (gRPC). A cluster of one node needs none.
    pub peers: Option<ListenerConfig>,
    /// Metrics and health for machines (HTTP).
    pub http: ListenerConfig,
    /// Pages for people (HTTP). `None`: this node serves none.
    pub dashboard: Option<ListenerConfig>,
    pub dashboard_options: DashboardOptions,
    /// Durations that the whole cluster agrees on. These values are used only if this node
    /// bootstraps a cluster.
    pub timings: Timings,
    pub snapshots: SnapshotPolicy,
    /// This node's connection to the vendor, if it needs special settings.
    pub cloud: CloudSettings,
    pub log: LogConfig,
    pub audit: AuditConfig,
    /// From the command line. `None`: the folder `backups` in the data directory.
    pub backup_dir: Option<PathBuf>,
}

/// Which node this is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSettings {
    /// At least 1, unique in the cluster, and never used again for another data directory.
    id: NodeId,
    pub id_source: IdSource,
    /// For logs and tables. Without a list of members, the default is `node-<id>`.
    name: Option<NodeName>,
    /// The data center that the node is in.
    pub site: SiteName,
    /// Where the node keeps its state. The directory is created if it is missing, and used
    /// by one process at a time.
    pub data_dir: PathBuf,
    /// Where the other nodes reach this one, host:port. The default is the address
    /// that `peers` listens on.
    peer_address: Option<Address>,
    /// Where engines and operators reach this node. The other nodes are told these addresses.
    engine_address: Option<Address>,
    admin_address: Option<Address>,
    /// The customer's time zone, such as `Europe/Berlin`. It decides to which day usage is
    /// assigned.
    time_zone: String,
    /// The node only votes. It leads only until another node can, and sends engines to the others.
    pub is_witness: bool,
}

/// Where a node's id comes from. The first of these that has one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdSource {
    Configuration,
    DataDirectory,
    Certificate,
    /// The node has never run. Its data directory will record the id.
    Random,
}

/// Random ids have nine digits. JSON has ids as numbers, and JavaScript rounds much larger ones.
const RANDOM_IDS: std::ops::Range<u64> = 100_000_000..1_000_000_000;

fn utc() -> String {
    "UTC".to_owned()
}

/// When a snapshot is taken, and how much of the log is kept after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SnapshotPolicy {
    /// A snapshot is taken after this many new log entries. An idle cluster writes one entry a
    /// second.
    pub every_entries: u64,
    /// Log entries that are kept after a snapshot. Nodes that lag less than this get the entries,
    /// and others get the snapshot.
    pub keep_entries: u64,
}

/// What is logged, to standard error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    pub level: LogLevel,
    pub format: LogFormat,
    /// Whether pseudonyms replace the names and addresses of engines, in the log and all other
    /// outputs.
    pub suppress_sensitive_data: bool,
}

/// The least important events that are logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Error,
    Warn,
    #[default]
    Info,
    Debug,
    Trace,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One object a line.
    Json,
}

/// Where the audit trail is written. If no output is set, it goes to the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// A file that gets a line of JSON for each entry.
    pub file: Option<PathBuf>,
    pub journald: bool,
    pub syslog: bool,
}

impl NodeConfig {
    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// The file can't be read, or is invalid. The error names the file, the place in it, what is
    /// wrong, and what to do.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let bytes =
            leasehold_host::read_input(path, SETTINGS_FILE_BYTES_MAX).map_err(|source| {
                let path = path.to_owned();
                if source.kind() == std::io::ErrorKind::FileTooLarge {
                    ConfigError::TooLarge { path, source }
                } else {
                    ConfigError::Unreadable { path, source }
                }
            })?;
        let directory = path.parent().unwrap_or(Path::new(""));
        file_text::decode(&bytes)
            .map_err(InvalidConfig::from)
            .and_then(|text| Self::parse(&text, directory))
            .map_err(|problem| ConfigError::Invalid { path: path.to_owned(), problem })
    }

    /// Parses and validates `text`, whose relative paths start at `directory`.
    ///
    /// # Errors
    /// As [`NodeConfig::load`], without the file's name.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, InvalidConfig> {
        Self::parse_for(&Machine::local(), text, directory)
    }

    /// Like [`NodeConfig::parse`], for a node on `machine`.
    ///
    /// # Errors
    /// As [`NodeConfig::parse`].
    pub fn parse_for(
        machine: &Machine,
        text: &str,
        directory: &Path,
    ) -> Result<Self, InvalidConfig> {
        let file: ConfigFile = toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            let error = describe_syntax_error(text, offset, &error);
            let hint = file_text::explain_parse_error(text, offset, &error);
            let section = settings::misplaced_key_hint(&error).unwrap_or_default();
            InvalidConfig::Syntax(file_text::shorten_lines(&(error + &hint + &section)))
        })?;
        let mut config = file.complete(machine)?;
        config.validate()?;
        config.reject_tilde_paths(directory)?;
        config.resolve_paths(directory);
        if config.node.id_source != IdSource::Configuration {
            (config.node.id, config.node.id_source) = config.find_id()?;
        }
        Ok(config)
    }

    /// The id of a node whose configuration has none. A directory or a certificate that can't be
    /// read is passed over here, because it stops the start with a better message.
    fn find_id(&self) -> Result<(NodeId, IdSource), InvalidConfig> {
        if let Ok(Some(id)) = DataDirectory::read_node(&self.node.data_dir) {
            return Ok((id, IdSource::DataDirectory));
        }
        let files = self.peers.as_ref().unwrap_or(&self.engines).tls().and_then(TlsConfig::files);
        if let Some(id) = files.and_then(|files| files.certified_node()).filter(|id| id.0 > 0) {
            return Ok((id, IdSource::Certificate));
        }
        let bits = u64::from_le_bytes(random().map_err(|_| InvalidConfig::NoRandomId)?);
        let id = RANDOM_IDS.start + bits % (RANDOM_IDS.end - RANDOM_IDS.start);
        Ok((NodeId(id), IdSource::Random))
    }

    /// Reads the vendor's keys, and returns what the node needs to form its cluster. `None` without a
    /// section `[cluster]`.
    ///
    /// # Errors
    /// A key can't be read.
    pub fn formation(&self) -> Result<Option<Formation>, VendorKeyError> {
        let Some(cluster) = &self.cluster else { return Ok(None) };
        let keys = cluster.trust.iter().map(|file| read_vendor_key(file));
        Ok(Some(Formation::new(&cluster.members, &keys.collect::<Result<Vec<_>, _>>()?)))
    }

    /// Rejects a path such as `~/data`. Only shells expand `~`, so the node would create a folder
    /// named `~`. The path is accepted if such a folder already exists.
    fn reject_tilde_paths(&self, directory: &Path) -> Result<(), InvalidConfig> {
        let listeners = self.listeners().into_iter().filter_map(|(_, listener)| listener.tls());
        let files = listeners.flat_map(TlsConfig::paths);
        let of_cluster = self
            .cluster
            .iter()
            .flat_map(|cluster| cluster.trust.iter().chain(&cluster.secret_file));
        let other_paths = [&self.node.data_dir].into_iter().chain(&self.audit.file);
        let mut paths = other_paths.chain(files).chain(of_cluster).cloned();
        match paths.find(|path| has_unexpanded_tilde(path, directory)) {
            Some(path) => Err(InvalidConfig::TildeInPath { path }),
            None => Ok(()),
        }
    }

    /// Checks each value, and the values that depend on each other.
    ///
    /// # Errors
    /// A value is invalid. The error names the field, its value and a valid value.
    pub fn validate(&self) -> Result<(), InvalidConfig> {
        self.node.validate()?;
        self.cluster.iter().try_for_each(ClusterConfig::validate)?;
        self.timings.validate()?;
        let election_max_ms = self.timings.election_max_ms;
        if election_max_ms < MIN_ELECTION_TIMEOUT_MS {
            return Err(InvalidConfig::ElectionMax { election_max_ms });
        }
        self.snapshots.validate()?;
        self.cloud.validate()?;
        self.dashboard_options.validate(self.dashboard_requires_certificate())?;
        let listeners = self.listeners();
        for (kind, listener) in &listeners {
            listener.validate(*kind)?;
        }
        for (index, (kind, listener)) in listeners.iter().enumerate() {
            let clash = listeners[..index].iter().find(|(_, other)| other.clashes_with(listener));
            if let Some((other, _)) = clash {
                let first = other.as_str();
                let second = kind.as_str();
                return Err(InvalidConfig::SameAddress { first, second, listen: listener.listen });
            }
        }
        // A node that listens on all of its addresses (`0.0.0.0` or `[::]`) must say at which one
        // the other nodes reach it.
        if self.node.peer_address.is_none()
            && let Some(peers) = &self.peers
            && peers.listen.ip().is_unspecified()
        {
            return Err(InvalidConfig::NoPeerAddress { listen: peers.listen });
        }
        Ok(())
    }

    /// What this node announces to the cluster at this start: its version, the highest log format
    /// that it supports (`level`), its addresses, and facts about its host.
    #[must_use]
    pub fn announcement(&self, process: ProcessId, provenance: Provenance) -> Announcement {
        let [engine_address, admin_address] = self.advertised_addresses();
        Announcement {
            build: ShortText::from_text_lossy(env!("CARGO_PKG_VERSION")),
            level: SupportedLevels::THIS_BUILD.highest,
            engine_address,
            admin_address,
            grants_licenses: !self.node.is_witness,
            process,
            provenance,
            host: Some(collect_host_info()),
            has_stale_start_flag: false,
        }
    }

    /// Where engines and where operators reach this node, as far as the node knows.
    #[must_use]
    pub fn advertised_addresses(&self) -> [Option<Address>; 2] {
        // The default is the listen address, unless that is `0.0.0.0` or `[::]`.
        let address_of = |configured: &Option<Address>, listener: &ListenerConfig| {
            let listen = Some(listener.listen).filter(|listen| !listen.ip().is_unspecified());
            configured.clone().or_else(|| listen?.to_string().parse().ok())
        };
        [
            address_of(&self.node.engine_address, &self.engines),
            address_of(&self.node.admin_address, &self.admin),
        ]
    }

    /// The addresses that the node announces, by their keys in the section `[node]`.
    #[must_use]
    pub fn advertised_addresses_by_key(&self) -> Vec<(&'static str, String)> {
        let [engines, admin] =
            self.advertised_addresses().map(|address| Some(address?.to_string()));
        let peers = Some(self.peer_address()).filter(|address| !address.is_empty());
        let by_key =
            [("engine_address", engines), ("admin_address", admin), ("peer_address", peers)];
        by_key.into_iter().filter_map(|(key, address)| Some((key, address?))).collect()
    }

    /// Where the other nodes reach this one. Empty if the node has no address for them.
    #[must_use]
    pub fn peer_address(&self) -> String {
        let listen = self.peers.as_ref().map(|peers| peers.listen.to_string());
        let configured = self.node.peer_address.as_ref().map(ToString::to_string);
        configured.or(listen).unwrap_or_default()
    }

    /// All configured listeners.
    pub fn listeners(&self) -> Vec<(ListenerKind, &ListenerConfig)> {
        let mut listeners = vec![
            (ListenerKind::Engines, &self.engines),
            (ListenerKind::Admin, &self.admin),
            (ListenerKind::Http, &self.http),
        ];
        listeners.extend(self.peers.as_ref().map(|peers| (ListenerKind::Peers, peers)));
        listeners
            .extend(self.dashboard.as_ref().map(|dashboard| (ListenerKind::Dashboard, dashboard)));
        listeners
    }

    fn resolve_paths(&mut self, directory: &Path) {
        self.node.data_dir = directory.join(&self.node.data_dir);
        self.cloud.resolve_paths(directory);
        if let Some(cluster) = &mut self.cluster {
            cluster.resolve_paths(directory);
        }
        if let Some(file) = &mut self.audit.file {
            *file = directory.join(&file);
        }
        let listeners = [&mut self.engines, &mut self.admin, &mut self.http];
        for listener in listeners.into_iter().chain(&mut self.peers).chain(&mut self.dashboard) {
            listener.resolve_paths(directory);
        }
    }
}

/// The parser's message quotes the wrong line. This omits a line that may have a password, as a key
/// or in a URL, because the message goes to the service's log.
fn describe_syntax_error(text: &str, offset: usize, error: &toml::de::Error) -> String {
    let before = text.get(..offset).unwrap_or_default();
    let index = before.matches('\n').count();
    let line = text.lines().nth(index).unwrap_or_default().to_lowercase();
    if line.contains("pass") || line.contains('@') {
        return format!("TOML parse error at line {}\n{}", index + 1, error.message());
    }
    error.to_string().trim_end().to_owned()
}

impl NodeSettings {
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    #[must_use]
    pub fn name(&self) -> NodeName {
        self.name.clone().unwrap_or_else(|| self.id().into())
    }

    fn validate(&self) -> Result<(), InvalidConfig> {
        if self.data_dir.is_empty() {
            return Err(InvalidConfig::NoDataDirectory);
        }
        self.calendar().map(drop)
    }

    /// The calendar of the configured time zone.
    ///
    /// # Errors
    /// There is no such time zone.
    pub fn calendar(&self) -> Result<Calendar, InvalidConfig> {
        let name = &self.time_zone;
        Calendar::for_time_zone(name).ok_or_else(|| InvalidConfig::TimeZone { name: name.clone() })
    }
}

impl Default for SnapshotPolicy {
    /// With this `every_entries`, an idle cluster takes a snapshot every few hours, and a node that
    /// starts needs only seconds to apply the entries after the snapshot. With this `keep_entries`,
    /// a node may be down for a day and still get the missing entries, without a snapshot.
    fn default() -> Self {
        Self { every_entries: 20_000, keep_entries: 100_000 }
    }
}

impl SnapshotPolicy {
    fn validate(self) -> Result<(), InvalidConfig> {
        let Self { every_entries, keep_entries } = self;
        if !(MIN_SNAPSHOT_INTERVAL_ENTRIES..=MAX_SNAPSHOT_INTERVAL_ENTRIES).contains(&every_entries)
        {
            return Err(InvalidConfig::SnapshotEvery { every_entries });
        }
        if keep_entries > MAX_RETAINED_ENTRIES {
            return Err(InvalidConfig::SnapshotKeep { keep_entries, max: MAX_RETAINED_ENTRIES });
        }
        Ok(())
    }
}

/// Raft's heartbeat interval is a fraction of the election timeout. With a shorter timeout, that
/// interval would be less than a millisecond.
const MIN_ELECTION_TIMEOUT_MS: u64 = 5;
/// The limits of `every_entries`. With less, a node would take snapshots all the time. With more, a
/// start would take minutes.
const MIN_SNAPSHOT_INTERVAL_ENTRIES: u64 = 100;
const MAX_SNAPSHOT_INTERVAL_ENTRIES: u64 = 10_000_000;
/// The limit of `keep_entries`: a few gigabytes of log.
const MAX_RETAINED_ENTRIES: u64 = 10_000_000;

#[cfg(test)]
mod tests;
