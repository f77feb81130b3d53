//! The things around the nodes of a cluster, each of which can be broken and repaired.
//!
//! ```text
//!  name servers, syslog, journald, service manager ◀─┐
//!  standard error, disks, certificate files ◀────────┼─ nodes 1 to 3 ◀── engines, scrapers, browsers
//!  License Node ◀── vendor ◀── proxy ◀───────────────┘
//! ```
//!
//! Granting needs none of them. [`Surroundings::fail_over`] shows that: it breaks one at all nodes,
//! and kills the leader. This needs root, and a process with its own mount and network namespaces.

mod breakdown;
mod calls;
mod failover;
mod files;
mod limits;
mod log;
mod machine;
mod names;
mod observer;
mod relay;
mod signals;
mod sockets;
mod visitors;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold_core::entitlement::LicenseSet;
use leasehold_core::history::SAMPLE_MS;
use leasehold_rig::layout::Layout;
use leasehold_rig::license_node::LicenseNode;
use leasehold_rig::ports::free_address;
use tokio::net::TcpStream;

pub use breakdown::{Blockage, Breakdown, ResolverFault, ServerFault, SocketFault};
pub use calls::Speed;
pub use failover::Failover;
pub use machine::{again_in_own_namespaces, is_in_own_namespaces};

use crate::cli::order;
use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::operator::vendor;
use crate::process::program;
use crate::wait::pass_time;
use breakdown::Signal;
use files::HungFile;
use limits::LoweredLimit;
use log::StandardError;
use machine::SCRATCH;
use names::NameServers;
use relay::Relay;
use sockets::Service;

/// The nodes of a cluster with surroundings. Members don't change.
pub const NODES: [u64; 3] = [1, 2, 3];

/// Drop this before the cluster: a process that waits for a frozen disk can't be killed.
#[derive(Debug)]
pub struct Surroundings {
    names: NameServers,
    syslog: Service,
    journald: Service,
    service_manager: Service,
    /// `None`: the cluster is not enrolled.
    vendor: Option<WayToVendor>,
    nodes: BTreeMap<u64, AroundNode>,
    /// The blockage that can hit the standard error of the running nodes.
    log_blockage: Blockage,
}

#[derive(Debug)]
struct WayToVendor {
    proxy: Relay,
    vendor: Relay,
    license_node: LicenseNode,
}

/// What each node has for itself.
#[derive(Debug)]
struct AroundNode {
    layout: Layout,
    standard_error: StandardError,
    /// Small disks, by the folders at which they are mounted.
    disks: BTreeMap<PathBuf, Disk>,
    hung_file: Option<HungFile>,
    limit: Option<LoweredLimit>,
    visitors: Vec<TcpStream>,
}

/// Small, so that it is quickly full. It holds the history of some hours.
const DISK_MB: u64 = 32;
/// systemd's watchdog time. A node reports four times within it.
const WATCHDOG_US: u64 = 4_000_000;

impl Surroundings {
    /// Forms a prepared cluster with host names, and entitles it to `sets`. It gets only those
    /// disks and servers that the `planned` breakdowns need. A process can call this once.
    ///
    /// # Panics
    /// If this process has no namespaces of its own, or a node does not get ready.
    pub async fn form(cluster: &mut Cluster, sets: &[LicenseSet], planned: &[Breakdown]) -> Self {
        assert!(cluster.shape.has_host_names, "a cluster without host names needs no resolver");
        machine::make_private(names::ADDRESSES);
        let needs_vendor = planned.iter().any(|it| it.signal() == Signal::WayToVendor);
        let needs_pipe = planned == [Breakdown::Log(Blockage::Hangs)];
        let mut surroundings = Self {
            names: NameServers::start().await,
            syslog: Service::listen(Path::new("/dev/log")),
            journald: Service::listen(Path::new("/run/systemd/journal/socket")),
            service_manager: Service::listen(&Path::new(SCRATCH).join("notify")),
            vendor: if needs_vendor { Some(WayToVendor::start(cluster, sets).await) } else { None },
            nodes: NODES.map(|id| (id, AroundNode::new(cluster.layout(id), planned))).into(),
            log_blockage: if needs_pipe { Blockage::Hangs } else { Blockage::Full },
        };
        for id in NODES {
            surroundings.configure(cluster, id);
            cluster.set_launcher(id, surroundings.launcher(id));
        }
        cluster.form_with_sets(3, sets.to_vec()).await;
        if let Some(way) = &surroundings.vendor {
            way.enroll(cluster).await;
        }
        surroundings
    }

    /// Writes the configuration of node `id`, with all places of the audit trail.
    fn configure(&mut self, cluster: &Cluster, id: u64) {
        let layout = &mut self.nodes.get_mut(&id).expect("a node").layout;
        layout.ports.dashboard = Some(free_address().expect("a free port"));
        if let Some(way) = &self.vendor {
            layout.cloud = format!("proxy = \"http://proxy.test:{}\"\n", way.proxy.address.port());
        }
        let peers = cluster.address_of(id, layout.peer_address.unwrap_or(layout.ports.peers));
        let engines = cluster.address_of(id, layout.ports.engines);
        let named = format!("[node]\npeer_address = \"{peers}\"\nengine_address = \"{engines}\"\n");
        let text = Layout { peer_address: None, ..layout.clone() }.text();
        let audit = "\n[audit]\nfile = \"audit/trail.log\"\njournald = true\nsyslog = true\n";
        fs::write(layout.config(), text.replacen("[node]\n", &named, 1) + audit)
            .expect("a file in a temporary directory");
    }

    /// Starts a node as a service manager does: with its own user, a watchdog and a log.
    fn launcher(&self, id: u64) -> Vec<String> {
        let log = self.nodes[&id].standard_error.path(self.log_blockage);
        let script = format!(
            "NOTIFY_SOCKET={SCRATCH}/notify WATCHDOG_USEC={WATCHDOG_US} exec \"$@\" 2>>{}",
            log.display()
        );
        [["sh", "-c", &script, "sh"].map(str::to_owned).to_vec(), limits::launcher()].concat()
    }

    /// Does the part of a breakdown that needs a restart of each node.
    async fn prepare(&mut self, cluster: &mut Cluster, breakdown: Breakdown) {
        if let Breakdown::Log(blockage) = breakdown
            && blockage != self.log_blockage
        {
            self.log_blockage = blockage;
            for id in NODES {
                cluster.set_launcher(id, self.launcher(id));
                restart(cluster, id, || ()).await;
            }
        }
        if breakdown == Breakdown::HistoryDamaged {
            until_a_minute_is_recorded().await;
            for (id, node) in &self.nodes {
                let history = node.layout.data().join("history");
                // A start moves the records into a table.
                restart(cluster, *id, || ()).await;
                restart(cluster, *id, || files::damage_history(&history, *id)).await;
            }
        }
    }

    async fn break_down(&mut self, cluster: &mut Cluster, breakdown: Breakdown, leader: u64) {
        self.set_shared(breakdown, true).await;
        for node in self.nodes.values_mut().filter(|node| node.layout.id != leader) {
            node.break_down(cluster, breakdown).await;
        }
        if breakdown == Breakdown::History(Blockage::Hangs) {
            // Followers use their disks only for the leader's samples, which end when its own hangs.
            pass_time(TWO_SAMPLES).await;
        }
        self.nodes.get_mut(&leader).expect("a node").break_down(cluster, breakdown).await;
    }

    async fn repair(&mut self, breakdown: Breakdown) {
        self.set_shared(breakdown, false).await;
        for node in self.nodes.values_mut() {
            node.repair(breakdown);
        }
    }

    /// Breaks or repairs what all nodes share.
    async fn set_shared(&mut self, breakdown: Breakdown, is_broken: bool) {
        if let Some((service, fault)) = self.service(breakdown) {
            if is_broken { service.break_down(fault).await } else { service.repair() }
        } else if let Breakdown::Resolver(fault) = breakdown {
            self.names.set(is_broken.then_some(fault));
        } else if let Breakdown::Proxy(fault) | Breakdown::Vendor(fault) = breakdown {
            let way = self.vendor.as_mut().expect("a planned breakdown");
            let is_proxy = matches!(breakdown, Breakdown::Proxy(_));
            let relay = if is_proxy { &mut way.proxy } else { &mut way.vendor };
            relay.set(is_broken.then_some(fault)).await;
        }
    }

    /// The socket that a breakdown hits, if any.
    fn service(&mut self, breakdown: Breakdown) -> Option<(&mut Service, SocketFault)> {
        if let Breakdown::Syslog(fault) = breakdown {
            Some((&mut self.syslog, fault))
        } else if let Breakdown::Journald(fault) = breakdown {
            Some((&mut self.journald, fault))
        } else {
            let is_hit = breakdown == Breakdown::ServiceManager;
            is_hit.then_some((&mut self.service_manager, SocketFault::Unread))
        }
    }
}

/// The leader records a sample of the history in this time, even on a busy machine.
const TWO_SAMPLES: Duration = Duration::from_millis(2 * SAMPLE_MS);

/// Waits for a sample, for the end of its minute, and for the sample that records this minute. A
/// node reads no table, and so finds no damage in it, unless the table has such a record.
async fn until_a_minute_is_recorded() {
    pass_time(TWO_SAMPLES).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a date after 1970");
    pass_time(Duration::from_secs(60 - now.as_secs() % 60) + TWO_SAMPLES).await;
}

async fn restart(cluster: &mut Cluster, id: u64, while_down: impl FnOnce()) {
    cluster.stop(id).await;
    while_down();
    cluster.start_node(id);
    cluster.wait_until_ready(id).await;
}

impl WayToVendor {
    async fn start(cluster: &Cluster, sets: &[LicenseSet]) -> Self {
        let directory = cluster.path("license-node");
        let license_node = LicenseNode::prepare(&program(), directory, Some(&vendor()));
        let mut license_node = license_node.expect("a License Node");
        license_node.order("first", sets).expect("an order");
        license_node.start(&[]).await.expect("it answers");
        let vendor = Relay::to(license_node.address()).await;
        Self { proxy: Relay::to(vendor.address).await, vendor, license_node }
    }

    async fn enroll(&self, cluster: &mut Cluster) {
        let url = format!("http://vendor.test:{}", self.vendor.address.port());
        let code = self.license_node.code().expect("a code");
        order(cluster, 1, &["cloud", "enroll", "--url", &url, &code]).await;
    }
}

impl AroundNode {
    fn new(layout: Layout, planned: &[Breakdown]) -> Self {
        fs::create_dir(layout.directory.join("audit")).expect("a folder of our own");
        let mut disks = BTreeMap::new();
        for (folder, _) in planned.iter().filter_map(|it| disk_hit(&layout, *it)) {
            let below = Path::new(SCRATCH).join(format!("disk-{}-{}", layout.id, disks.len()));
            disks.entry(folder).or_insert_with_key(|folder| {
                Disk::mount_of_size(DISK_MB, &below, folder).expect("a disk for the folder")
            });
        }
        let standard_error = StandardError::new(layout.id, &layout.log());
        Self { layout, standard_error, disks, hung_file: None, limit: None, visitors: Vec::new() }
    }

    async fn break_down(&mut self, cluster: &mut Cluster, breakdown: Breakdown) {
        let Layout { id, name, certificates, .. } = &self.layout;
        let process = cluster.process(*id);
        if breakdown == Breakdown::History(Blockage::Full) {
            process.pause();
            files::free_reserved_space(&self.layout.data().join("history"));
            process.resume();
        }
        match breakdown {
            Breakdown::Log(blockage) => self.standard_error.break_down(blockage).await,
            Breakdown::AuditFile(_) | Breakdown::History(_) | Breakdown::Diagnostics(_) => {
                match self.disk(breakdown).expect("a planned breakdown") {
                    (disk, Blockage::Full) => disk.fill(),
                    (disk, Blockage::Hangs) => disk.stall().expect("a stalled disk"),
                }
            }
            Breakdown::AuditStore => {
                self.hung_file = Some(HungFile::at(self.layout.data().join("audit.log")));
            }
            Breakdown::CertificateFiles => {
                self.hung_file = Some(HungFile::at(certificates.join(format!("{name}.pem"))));
            }
            Breakdown::Scrapers | Breakdown::Browsers => self.visit(breakdown).await,
            Breakdown::OpenFiles => self.limit = Some(LoweredLimit::of_open_files(process.id())),
            Breakdown::Threads => self.limit = Some(LoweredLimit::of_threads(process.id())),
            Breakdown::Resolver(_)
            | Breakdown::Syslog(_)
            | Breakdown::Journald(_)
            | Breakdown::ServiceManager
            | Breakdown::HistoryDamaged
            | Breakdown::Proxy(_)
            | Breakdown::Vendor(_) => {}
        }
    }

    /// Replaces the visitors that stall by new ones, because a node drops them after some seconds.
    async fn visit(&mut self, breakdown: Breakdown) {
        self.visitors = if breakdown == Breakdown::Browsers {
            visitors::stall_browsers(&self.layout).await
        } else {
            visitors::stall_scrapers(&self.layout).await
        };
    }

    /// Kills the node. Its disks go on first, because a process can't end while it waits for one.
    fn kill(&mut self, cluster: &mut Cluster, breakdown: Breakdown) {
        self.thaw(breakdown);
        self.limit = None;
        cluster.kill_9(self.layout.id);
    }

    fn repair(&mut self, breakdown: Breakdown) {
        if let Breakdown::Log(blockage) = breakdown {
            self.standard_error.repair(blockage);
        }
        self.thaw(breakdown);
        self.disks.values().for_each(Disk::free);
        self.hung_file = None;
        self.visitors.clear();
        if let Some(limit) = self.limit.take() {
            limit.restore();
        }
    }

    fn thaw(&self, breakdown: Breakdown) {
        if let Some((disk, Blockage::Hangs)) = self.disk(breakdown) {
            // An error means that this is the disk of the killed node, which goes on already.
            let _ = disk.go_on();
        }
    }

    fn disk(&self, breakdown: Breakdown) -> Option<(&Disk, Blockage)> {
        let (folder, blockage) = disk_hit(&self.layout, breakdown)?;
        Some((self.disks.get(&folder)?, blockage))
    }
}

/// The folder whose disk a breakdown hits, if any.
fn disk_hit(layout: &Layout, breakdown: Breakdown) -> Option<(PathBuf, Blockage)> {
    if let Breakdown::AuditFile(blockage) = breakdown {
        Some((layout.directory.join("audit"), blockage))
    } else if let Breakdown::History(blockage) = breakdown {
        Some((layout.data().join("history"), blockage))
    } else if let Breakdown::Diagnostics(blockage) = breakdown {
        Some((layout.data().join("diagnostics"), blockage))
    } else {
        None
    }
}
