//! The configuration as it is written, and the defaults that complete it to a [`NodeConfig`]. With a
//! section `[cluster]`, the node's entry in the list gives its name, addresses and listeners.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::PathBuf;

use leasehold_ledger::id::{Address, NodeId, NodeName, SiteName};
use leasehold_ledger::time::Timings;
use leasehold_transport::ListenerKind;
use leasehold_vendor_client::CloudSettings;
use serde::Deserialize;

use super::cluster::{host_of, port_of, with_port};
use super::dashboard::DashboardSection;
use super::listener::{ListenerDefaults, ListenerSection};
use super::{
    AuditConfig, ClusterConfig, IdSource, InvalidConfig, LogConfig, Machine, NodeConfig,
    NodeSettings, SnapshotPolicy,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConfigFile {
    node: NodeSection,
    cluster: Option<ClusterConfig>,
    engines: Option<ListenerSection>,
    admin: Option<ListenerSection>,
    peers: Option<ListenerSection>,
    http: Option<ListenerSection>,
    dashboard: Option<DashboardSection>,
    #[serde(default)]
    timings: Timings,
    #[serde(default)]
    snapshots: SnapshotPolicy,
    #[serde(default)]
    cloud: CloudSettings,
    #[serde(default)]
    log: LogConfig,
    #[serde(default)]
    audit: AuditConfig,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeSection {
    id: Option<NonZeroU64>,
    name: Option<NodeName>,
    site: SiteName,
    data_dir: Option<PathBuf>,
    peer_address: Option<Address>,
    engine_address: Option<Address>,
    admin_address: Option<Address>,
    #[serde(default = "super::utc")]
    time_zone: String,
    #[serde(default)]
    witness: bool,
}

const DEFAULT_DATA_DIR: &str = "/var/lib/leasehold";
/// The default ports for engines and for operators.
pub const DEFAULT_ENGINES_PORT: u16 = 7400;
pub const DEFAULT_ADMIN_PORT: u16 = 7401;
const DEFAULT_HTTP_PORT: u16 = 7403;
const DEFAULT_DASHBOARD_PORT: u16 = 7404;

impl ConfigFile {
    /// Fills in the defaults. Without a configured id, the result has [`IdSource::Random`] and the id
    /// 0, which the caller replaces.
    pub(super) fn complete(self, machine: &Machine) -> Result<NodeConfig, InvalidConfig> {
        let Self { node, cluster, timings, snapshots, cloud, log, audit, .. } = self;
        let own_entry = match &cluster {
            Some(cluster) => Some(cluster.own_entry(node.peer_address.as_ref(), machine)?.clone()),
            None => None,
        };
        let has_secret = cluster.as_ref().is_some_and(|cluster| cluster.secret_file.is_some());
        let listener = |kind, section: Option<ListenerSection>| {
            let listen = own_entry.as_ref().map(|entry| default_listen_address(kind, entry));
            section.unwrap_or_default().complete(kind, ListenerDefaults { listen, has_secret })
        };
        let engines = listener(ListenerKind::Engines, self.engines)?;
        let admin = listener(ListenerKind::Admin, self.admin)?;
        let has_peers = self.peers.is_some() || cluster.is_some();
        let peers = has_peers.then(|| listener(ListenerKind::Peers, self.peers)).transpose()?;
        let http = listener(ListenerKind::Http, self.http)?;
        let (dashboard, dashboard_options) = self.dashboard.map(DashboardSection::split).unzip();
        let dashboard = dashboard.map(|section| listener(ListenerKind::Dashboard, Some(section)));

        // A listener on one address of the machine is announced with that address.
        let at_own_host = |listen: SocketAddr| {
            with_port(own_entry.as_ref().filter(|_| listen.ip().is_unspecified())?, listen.port())
        };
        let default_name = || cluster.as_ref()?.name_of(own_entry.as_ref()?);
        let default_data_dir = cluster.as_ref().map(|_| DEFAULT_DATA_DIR.into());
        let node = NodeSettings {
            id: NodeId(node.id.map_or(0, NonZeroU64::get)),
            id_source: if node.id.is_some() { IdSource::Configuration } else { IdSource::Random },
            name: node.name.or_else(default_name),
            site: node.site,
            data_dir: node.data_dir.or(default_data_dir).unwrap_or_default(),
            engine_address: node.engine_address.or_else(|| at_own_host(engines.listen)),
            admin_address: node.admin_address.or_else(|| at_own_host(admin.listen)),
            peer_address: own_entry.or(node.peer_address),
            time_zone: node.time_zone,
            is_witness: node.witness,
        };
        let dashboard = dashboard.transpose()?;
        Ok(NodeConfig {
            node,
            cluster,
            engines,
            admin,
            peers,
            http,
            dashboard,
            dashboard_options: dashboard_options.unwrap_or_default(),
            timings,
            snapshots,
            cloud,
            log,
            audit,
            backup_dir: None,
        })
    }
}

/// The gRPC listeners serve other machines. The HTTP listeners need no certificate of their callers,
/// so they stay on loopback until the operator says otherwise.
fn default_listen_address(kind: ListenerKind, own_entry: &Address) -> SocketAddr {
    let is_ipv6 = host_of(own_entry).parse::<Ipv6Addr>().is_ok();
    let any: IpAddr =
        if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    match kind {
        ListenerKind::Engines => (any, DEFAULT_ENGINES_PORT).into(),
        ListenerKind::Admin => (any, DEFAULT_ADMIN_PORT).into(),
        ListenerKind::Peers => (any, port_of(own_entry)).into(),
        ListenerKind::Http | ListenerKind::Exchange => {
            (Ipv4Addr::LOCALHOST, DEFAULT_HTTP_PORT).into()
        }
        ListenerKind::Dashboard => (Ipv4Addr::LOCALHOST, DEFAULT_DASHBOARD_PORT).into(),
    }
}
