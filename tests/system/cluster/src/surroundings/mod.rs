//! Fault injection for a cluster's external dependencies. This module provides the services, disks
//! and files that nodes use, and can break and repair each of them.
//!
//! ```text
//!  name servers, syslog, journald, service manager ◀─┐
//!  standard error, disks, certificate files ◀────────┼─ nodes 1 to 3 ◀── engines, HTTP clients
//!  License Node ◀── load balancer ◀── proxy ◀────────┘
//! ```
//!
//! The License Node is the vendor's server, and engines are the SDK clients that check out
//! licenses. Nodes must keep granting licenses while any of these dependencies is broken.
//! [`ClusterDependencies::fail_over`] tests that: it breaks one at all nodes, and kills the leader.
//!
//! This needs root, and a process with its own mount and network namespaces.

mod failover;
mod fault;
mod files;
mod latency;
mod limits;
mod log;
mod name_servers;
mod observer;
mod relay;
mod sandbox;
mod sockets;
mod stalled_clients;
mod symptoms;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fault::FaultSymptom;
use files::HungFile;
use leasehold_history::POLL_INTERVAL_MS;
use leasehold_local_cluster::layout::NodeLayout;
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::ports::free_address;
use leasehold_types::entitlement::LicenseSet;
use limits::LoweredLimit;
use log::StderrSink;
use name_servers::NameServers;
use relay::Relay;
use sandbox::SCRATCH_DIR;
use sockets::DatagramService;
use tokio::net::TcpStream;

use crate::cli::run_admin;
use crate::cluster::Cluster;
use crate::disk::LoopDisk;
use crate::operator::vendor_key;
use crate::process::leasehold_program;
use crate::wait::sleep_for;

pub use failover::FailoverMeasurement;
pub use fault::{DependencyFault, ResolverFault, ServerFault, SocketFault, WriteFault};
pub use latency::FailoverLatency;
pub use sandbox::{rerun_in_own_namespaces, rerun_in_own_namespaces_with, unshare_self_command};

/// The node ids of a cluster with [`ClusterDependencies`]. Its members don't change.
pub const NODES: [u64; 3] = [1, 2, 3];

/// The breakable dependencies of a cluster. Drop this before the cluster, because a process that
/// waits for a frozen disk can't be killed.
#[derive(Debug)]
pub struct ClusterDependencies {
    name_servers: NameServers,
    syslog: DatagramService,
    journald: DatagramService,
    service_manager: DatagramService,
    /// `None`: the cluster is not enrolled.
    vendor_path: Option<VendorRelayChain>,
    nodes: BTreeMap<u64, NodeDependencies>,
    /// The fault that can hit the standard error of the running nodes. They log to a file for
    /// `Full`, and to a pipe for `Hangs`, so a change needs a restart.
    log_fault: WriteFault,
}

/// The path from the nodes to the vendor: proxy, then load balancer, then License Node.
#[derive(Debug)]
struct VendorRelayChain {
    proxy: Relay,
    load_balancer: Relay,
    license_node: LicenseNode,
}

/// The dependencies of one node, and the faults that are active in them.
#[derive(Debug)]
struct NodeDependencies {
    layout: NodeLayout,
    stderr: StderrSink,
    /// Small disks, by the folders at which they are mounted.
    disks: BTreeMap<PathBuf, LoopDisk>,
    hung_file: Option<HungFile>,
    limit: Option<LoweredLimit>,
    stalled_clients: Vec<TcpStream>,
}

/// Small, so that it is quickly full. It holds the history of some hours.
const DISK_MB: u64 = 32;
/// systemd's watchdog time. A node reports four times within it.
const WATCHDOG_US: u64 = 4_000_000;

impl ClusterDependencies {
    /// Forms a prepared cluster with host names, and entitles it to `sets`. It gets only those
    /// disks and servers that the `planned` faults need. A process can call this once.
    ///
    /// # Panics
    /// If this process has no namespaces of its own, or a node does not get ready.
    pub async fn form_cluster(
        cluster: &mut Cluster,
        sets: &[LicenseSet],
        planned: &[DependencyFault],
    ) -> Self {
        assert!(cluster.settings.has_host_names, "a cluster without host names needs no resolver");
        sandbox::mount_private_system_dirs(name_servers::ADDRESSES);
        let needs_vendor = planned.iter().any(|fault| fault.symptom() == FaultSymptom::VendorPath);
        let needs_pipe = planned == [DependencyFault::Log(WriteFault::Hangs)];
        let mut dependencies = Self {
            name_servers: NameServers::start().await,
            syslog: DatagramService::listen(Path::new("/dev/log")),
            journald: DatagramService::listen(Path::new("/run/systemd/journal/socket")),
            service_manager: DatagramService::listen(&Path::new(SCRATCH_DIR).join("notify")),
            vendor_path: if needs_vendor {
                Some(VendorRelayChain::start(cluster, sets).await)
            } else {
                None
            },
            nodes: NODES.map(|id| (id, NodeDependencies::new(cluster.layout(id), planned))).into(),
            log_fault: if needs_pipe { WriteFault::Hangs } else { WriteFault::Full },
        };
        for id in NODES {
            dependencies.configure(cluster, id);
            cluster.set_launcher(id, dependencies.launcher(id));
        }
        cluster.form_with_sets(3, sets.to_vec()).await;
        if let Some(vendor_path) = &dependencies.vendor_path {
            vendor_path.enroll(cluster).await;
        }
        dependencies
    }

    /// Writes the configuration of node `id`: host names, a dashboard, and all audit destinations.
    fn configure(&mut self, cluster: &Cluster, id: u64) {
        let layout = &mut self.nodes.get_mut(&id).expect("a node").layout;
        layout.ports.dashboard = Some(free_address().expect("a free port"));
        if let Some(vendor_path) = &self.vendor_path {
            layout.cloud_section =
                format!("proxy = \"http://proxy.test:{}\"\n", vendor_path.proxy.address.port());
        }
        let peers =
            cluster.advertised_address(id, layout.peer_address.unwrap_or(layout.ports.peers));
        let engines = cluster.advertised_address(id, layout.ports.engines);
        let node_section =
            format!("[node]\npeer_address = \"{peers}\"\nengine_address = \"{engines}\"\n");
        let base_config = NodeLayout { peer_address: None, ..layout.clone() }.config_text();
        let audit_section =
            "\n[audit]\nfile = \"audit/trail.log\"\njournald = true\nsyslog = true\n";
        fs::write(
            layout.config_path(),
            base_config.replacen("[node]\n", &node_section, 1) + audit_section,
        )
        .expect("a file in a temporary directory");
    }

    /// The command prefix that starts a node as a service manager does: with its own user, a
    /// watchdog and a log.
    fn launcher(&self, id: u64) -> Vec<String> {
        let log = self.nodes[&id].stderr.path(self.log_fault);
        let script = format!(
            "NOTIFY_SOCKET={SCRATCH_DIR}/notify WATCHDOG_USEC={WATCHDOG_US} exec \"$@\" 2>>{}",
            log.display()
        );
        let shell = ["sh", "-c", &script, "sh"].map(str::to_owned).to_vec();
        [shell, limits::unprivileged_launcher()].concat()
    }

    /// Does the part of a fault that needs a restart of each node.
    async fn prepare_fault(&mut self, cluster: &mut Cluster, fault: DependencyFault) {
        if let DependencyFault::Log(write_fault) = fault
            && write_fault != self.log_fault
        {
            self.log_fault = write_fault;
            for id in NODES {
                cluster.set_launcher(id, self.launcher(id));
                restart(cluster, id, || ()).await;
            }
        }
        if fault == DependencyFault::HistoryDamaged {
            wait_for_history_minute().await;
            for (id, node) in &self.nodes {
                let history = node.layout.data_dir().join("history");
                // The first restart moves the records into a RocksDB table, which the second one
                // can damage.
                restart(cluster, *id, || ()).await;
                restart(cluster, *id, || files::damage_history(&history, *id)).await;
            }
        }
    }

    /// Injects `fault` at all nodes, the leader last.
    async fn inject(&mut self, cluster: &mut Cluster, fault: DependencyFault, leader: u64) {
        self.set_shared_fault(fault, true).await;
        for node in self.nodes.values_mut().filter(|node| node.layout.id != leader) {
            node.inject(cluster, fault).await;
        }
        if fault == DependencyFault::History(WriteFault::Hangs) {
            // Followers write to their history disks only when the leader sends a sample, and the
            // leader stops sampling when its own disk hangs. So the followers need time to notice
            // first.
            sleep_for(TWO_SAMPLE_INTERVALS).await;
        }
        self.nodes.get_mut(&leader).expect("a node").inject(cluster, fault).await;
    }

    async fn repair(&mut self, fault: DependencyFault) {
        self.set_shared_fault(fault, false).await;
        for node in self.nodes.values_mut() {
            node.repair(fault);
        }
    }

    /// Breaks or repairs what all nodes share.
    async fn set_shared_fault(&mut self, fault: DependencyFault, is_broken: bool) {
        if let Some((service, socket_fault)) = self.affected_socket(fault) {
            if is_broken { service.inject(socket_fault).await } else { service.repair() }
        } else if let DependencyFault::Resolver(resolver_fault) = fault {
            self.name_servers.set_fault(is_broken.then_some(resolver_fault));
        } else if let DependencyFault::Proxy(server_fault) | DependencyFault::Vendor(server_fault) =
            fault
        {
            let vendor_path = self.vendor_path.as_mut().expect("a planned fault");
            let is_proxy = matches!(fault, DependencyFault::Proxy(_));
            let relay =
                if is_proxy { &mut vendor_path.proxy } else { &mut vendor_path.load_balancer };
            relay.set_fault(is_broken.then_some(server_fault)).await;
        }
    }

    /// The socket that `fault` hits, if any.
    fn affected_socket(
        &mut self,
        fault: DependencyFault,
    ) -> Option<(&mut DatagramService, SocketFault)> {
        if let DependencyFault::Syslog(socket_fault) = fault {
            Some((&mut self.syslog, socket_fault))
        } else if let DependencyFault::Journald(socket_fault) = fault {
            Some((&mut self.journald, socket_fault))
        } else {
            let is_affected = fault == DependencyFault::ServiceManager;
            is_affected.then_some((&mut self.service_manager, SocketFault::Unread))
        }
    }
}

/// The leader records a sample of the history in this time, even on a busy machine.
const TWO_SAMPLE_INTERVALS: Duration = Duration::from_millis(2 * POLL_INTERVAL_MS);

/// Waits for a sample, for the end of its minute, and for the sample that records this minute. A
/// node reads no table, and so finds no damage in it, unless the table has such a record.
async fn wait_for_history_minute() {
    sleep_for(TWO_SAMPLE_INTERVALS).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a date after 1970");
    sleep_for(Duration::from_secs(60 - now.as_secs() % 60) + TWO_SAMPLE_INTERVALS).await;
}

async fn restart(cluster: &mut Cluster, id: u64, while_down: impl FnOnce()) {
    cluster.stop(id).await;
    while_down();
    cluster.start_node(id);
    cluster.wait_until_ready(id).await;
}

impl VendorRelayChain {
    async fn start(cluster: &Cluster, sets: &[LicenseSet]) -> Self {
        let directory = cluster.path("license-node");
        let license_node =
            LicenseNode::prepare(&leasehold_program(), directory, Some(&vendor_key()));
        let mut license_node = license_node.expect("a License Node");
        license_node.order_sets("first", sets).expect("an order");
        license_node.start(&[]).await.expect("it answers");
        let load_balancer = Relay::start(license_node.address()).await;
        Self { proxy: Relay::start(load_balancer.address).await, load_balancer, license_node }
    }

    async fn enroll(&self, cluster: &mut Cluster) {
        let url = format!("http://vendor.test:{}", self.load_balancer.address.port());
        let code = self.license_node.new_activation_code().expect("a code");
        run_admin(cluster, 1, &["cloud", "enroll", "--url", &url, &code]).await;
    }
}

impl NodeDependencies {
    fn new(layout: NodeLayout, planned: &[DependencyFault]) -> Self {
        fs::create_dir(layout.directory.join("audit")).expect("a folder of our own");
        let mut disks = BTreeMap::new();
        for (folder, _) in planned.iter().filter_map(|fault| affected_folder(&layout, *fault)) {
            let backing_dir =
                Path::new(SCRATCH_DIR).join(format!("disk-{}-{}", layout.id, disks.len()));
            disks.entry(folder).or_insert_with_key(|folder| {
                LoopDisk::mount_with_size(DISK_MB, &backing_dir, folder)
                    .expect("a disk for the folder")
            });
        }
        let stderr = StderrSink::new(layout.id, &layout.log_path());
        Self { layout, stderr, disks, hung_file: None, limit: None, stalled_clients: Vec::new() }
    }

    async fn inject(&mut self, cluster: &mut Cluster, fault: DependencyFault) {
        let NodeLayout { id, name, certificates_dir, .. } = &self.layout;
        let process = cluster.process(*id);
        if fault == DependencyFault::History(WriteFault::Full) {
            // RocksDB could otherwise keep writing into space that it has preallocated.
            process.pause();
            files::free_reserved_space(&self.layout.data_dir().join("history"));
            process.resume();
        }
        match fault {
            DependencyFault::Log(write_fault) => self.stderr.inject(write_fault).await,
            DependencyFault::AuditFile(_)
            | DependencyFault::History(_)
            | DependencyFault::Diagnostics(_) => {
                match self.affected_disk(fault).expect("a planned fault") {
                    (disk, WriteFault::Full) => disk.fill(),
                    (disk, WriteFault::Hangs) => disk.stall().expect("a stalled disk"),
                }
            }
            DependencyFault::AuditStore => {
                self.hung_file = Some(HungFile::replace(self.layout.data_dir().join("audit.log")));
            }
            DependencyFault::CertificateFiles => {
                self.hung_file =
                    Some(HungFile::replace(certificates_dir.join(format!("{name}.pem"))));
            }
            DependencyFault::Scrapers | DependencyFault::Browsers => {
                self.connect_stalled_clients(fault).await
            }
            DependencyFault::OpenFiles => {
                self.limit = Some(LoweredLimit::of_open_files(process.id()))
            }
            DependencyFault::Threads => self.limit = Some(LoweredLimit::of_threads(process.id())),
            // `set_shared_fault` and `prepare_fault` inject these.
            DependencyFault::Resolver(_)
            | DependencyFault::Syslog(_)
            | DependencyFault::Journald(_)
            | DependencyFault::ServiceManager
            | DependencyFault::HistoryDamaged
            | DependencyFault::Proxy(_)
            | DependencyFault::Vendor(_) => {}
        }
    }

    /// Replaces the stalled clients with new ones, because a node disconnects them after some
    /// seconds.
    async fn connect_stalled_clients(&mut self, fault: DependencyFault) {
        self.stalled_clients = if fault == DependencyFault::Browsers {
            stalled_clients::stall_browsers(&self.layout).await
        } else {
            stalled_clients::stall_scrapers(&self.layout).await
        };
    }

    /// Kills the node. Its disk is resumed first, because a process can't exit while it waits for a
    /// frozen disk.
    fn kill(&mut self, cluster: &mut Cluster, fault: DependencyFault) {
        self.resume_disk(fault);
        self.limit = None;
        cluster.kill_9(self.layout.id);
    }

    fn repair(&mut self, fault: DependencyFault) {
        if let DependencyFault::Log(write_fault) = fault {
            self.stderr.repair(write_fault);
        }
        self.resume_disk(fault);
        self.disks.values().for_each(LoopDisk::free_space);
        self.hung_file = None;
        self.stalled_clients.clear();
        if let Some(limit) = self.limit.take() {
            limit.restore();
        }
    }

    fn resume_disk(&self, fault: DependencyFault) {
        if let Some((disk, WriteFault::Hangs)) = self.affected_disk(fault) {
            // An error means that this is the killed node's disk, which `kill` has resumed already.
            let _ = disk.resume();
        }
    }

    fn affected_disk(&self, fault: DependencyFault) -> Option<(&LoopDisk, WriteFault)> {
        let (folder, write_fault) = affected_folder(&self.layout, fault)?;
        Some((self.disks.get(&folder)?, write_fault))
    }
}

/// The folder whose disk `fault` hits, if any.
fn affected_folder(layout: &NodeLayout, fault: DependencyFault) -> Option<(PathBuf, WriteFault)> {
    if let DependencyFault::AuditFile(write_fault) = fault {
        Some((layout.directory.join("audit"), write_fault))
    } else if let DependencyFault::History(write_fault) = fault {
        Some((layout.data_dir().join("history"), write_fault))
    } else if let DependencyFault::Diagnostics(write_fault) = fault {
        Some((layout.data_dir().join("diagnostics"), write_fault))
    } else {
        None
    }
}
