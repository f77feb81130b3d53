//! The catalog of dependency faults: the ways in which the services, disks and files that a node
//! uses can fail, and the symptom by which the node must show each of them to operators.
//!
//! `mod.rs` injects and repairs the faults, and `symptoms.rs` checks the symptoms.

use std::fmt;

use super::NODES;

/// One failure of one dependency. It hits all nodes at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DependencyFault {
    /// DNS.
    Resolver(ResolverFault),
    /// The destination of standard error.
    Log(WriteFault),
    /// The disk of the configured audit file.
    AuditFile(WriteFault),
    /// The file `audit.log` in the data directory hangs.
    AuditStore,
    Syslog(SocketFault),
    Journald(SocketFault),
    /// The service manager never reads its socket.
    ServiceManager,
    /// The disk of the usage history.
    History(WriteFault),
    /// The files of the usage history are corrupted.
    HistoryDamaged,
    /// The disk that stores the results of `leasehold doctor`.
    Diagnostics(WriteFault),
    /// The node's certificate is on a mount that hangs.
    CertificateFiles,
    /// The customer's HTTP proxy on the path to the vendor.
    Proxy(ServerFault),
    /// The vendor's server, to which the cluster sends its reports.
    Vendor(ServerFault),
    /// Metrics scrapers stop in the middle of a request, or read no response.
    Scrapers,
    /// Browsers do the same at the dashboard.
    Browsers,
    /// The process can open no file and no connection.
    OpenFiles,
    /// The process can start no thread.
    Threads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResolverFault {
    /// The first of two name servers is silent.
    FirstDead,
    AllDead,
    /// Both name servers answer NXDOMAIN.
    NoSuchName,
    /// Both name servers answer with an address at which nothing listens.
    WrongAddress,
}

/// Why a write does not succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteFault {
    Full,
    Hangs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SocketFault {
    Missing,
    /// The queue of the socket is full.
    Unread,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerFault {
    /// Connections are refused.
    Dead,
    /// Connections are accepted, and get no answer.
    Slow,
    /// Requests get an HTML page instead of the expected response.
    Garbage,
}

/// Where an operator sees a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultSymptom {
    /// In `leasehold_dependency_failing` with this label, and in a warning of `status`.
    Dependency(&'static str),
    /// In the node's log. The node repairs the damage by itself, so no warning has to last.
    LoggedDamage,
    /// In the path to the vendor that `doctor` checks.
    VendorPath,
    /// In `leasehold_connections_open` of this listener.
    Connections(&'static str),
}

impl DependencyFault {
    pub const ALL: [Self; 30] = [
        Self::Resolver(ResolverFault::FirstDead),
        Self::Resolver(ResolverFault::AllDead),
        Self::Resolver(ResolverFault::NoSuchName),
        Self::Resolver(ResolverFault::WrongAddress),
        Self::Log(WriteFault::Full),
        Self::Log(WriteFault::Hangs),
        Self::AuditFile(WriteFault::Full),
        Self::AuditFile(WriteFault::Hangs),
        Self::AuditStore,
        Self::Syslog(SocketFault::Missing),
        Self::Syslog(SocketFault::Unread),
        Self::Journald(SocketFault::Missing),
        Self::Journald(SocketFault::Unread),
        Self::ServiceManager,
        Self::History(WriteFault::Full),
        Self::History(WriteFault::Hangs),
        Self::HistoryDamaged,
        Self::Diagnostics(WriteFault::Full),
        Self::Diagnostics(WriteFault::Hangs),
        Self::CertificateFiles,
        Self::Proxy(ServerFault::Dead),
        Self::Proxy(ServerFault::Slow),
        Self::Proxy(ServerFault::Garbage),
        Self::Vendor(ServerFault::Dead),
        Self::Vendor(ServerFault::Slow),
        Self::Vendor(ServerFault::Garbage),
        Self::Scrapers,
        Self::Browsers,
        Self::OpenFiles,
        Self::Threads,
    ];

    /// The sites whose engines (SDK clients) can be served when `leader` dies. Each node is a site
    /// of its own. A node without free descriptors accepts no connection, so with that fault the
    /// engines of the leader's site can't move to another node.
    #[must_use]
    pub fn servable_sites(self, leader: u64) -> Vec<u64> {
        NODES.into_iter().filter(|site| self != Self::OpenFiles || *site != leader).collect()
    }

    pub(super) fn symptom(self) -> FaultSymptom {
        match self {
            Self::Resolver(_) => FaultSymptom::Dependency("resolver"),
            Self::Log(_) => FaultSymptom::Dependency("log"),
            Self::AuditFile(_) => FaultSymptom::Dependency("audit_file"),
            Self::AuditStore => FaultSymptom::Dependency("audit_store"),
            Self::Syslog(_) => FaultSymptom::Dependency("syslog"),
            Self::Journald(_) => FaultSymptom::Dependency("journald"),
            Self::ServiceManager => FaultSymptom::Dependency("service_manager"),
            Self::History(_) => FaultSymptom::Dependency("history"),
            Self::HistoryDamaged => FaultSymptom::LoggedDamage,
            Self::Diagnostics(_) => FaultSymptom::Dependency("diagnostics"),
            Self::CertificateFiles => FaultSymptom::Dependency("certificate_files"),
            Self::Proxy(_) | Self::Vendor(_) => FaultSymptom::VendorPath,
            Self::Scrapers => FaultSymptom::Connections("http"),
            Self::Browsers => FaultSymptom::Connections("dashboard"),
            Self::OpenFiles => FaultSymptom::Dependency("open_files"),
            Self::Threads => FaultSymptom::Dependency("threads"),
        }
    }

    /// All labels of `leasehold_dependency_failing`.
    pub(super) fn dependency_labels() -> impl Iterator<Item = &'static str> {
        Self::ALL.into_iter().filter_map(|fault| match fault.symptom() {
            FaultSymptom::Dependency(name) => Some(name),
            FaultSymptom::LoggedDamage
            | FaultSymptom::VendorPath
            | FaultSymptom::Connections(_) => None,
        })
    }
}

impl fmt::Display for DependencyFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Resolver(ResolverFault::FirstDead) => "the first name server is dead",
            Self::Resolver(ResolverFault::AllDead) => "all name servers are dead",
            Self::Resolver(ResolverFault::NoSuchName) => "name servers know no name",
            Self::Resolver(ResolverFault::WrongAddress) => "name servers give a wrong address",
            Self::Log(WriteFault::Full) => "the disk of standard error is full",
            Self::Log(WriteFault::Hangs) => "the reader of standard error stalls",
            Self::AuditFile(WriteFault::Full) => "the disk of the audit file is full",
            Self::AuditFile(WriteFault::Hangs) => "the disk of the audit file hangs",
            Self::AuditStore => "audit.log in the data directory hangs",
            Self::Syslog(SocketFault::Missing) => "syslog has no socket",
            Self::Syslog(SocketFault::Unread) => "syslog reads nothing",
            Self::Journald(SocketFault::Missing) => "journald has no socket",
            Self::Journald(SocketFault::Unread) => "journald reads nothing",
            Self::ServiceManager => "the service manager reads nothing",
            Self::History(WriteFault::Full) => "the disk of the history is full",
            Self::History(WriteFault::Hangs) => "the disk of the history hangs",
            Self::HistoryDamaged => "the history is damaged",
            Self::Diagnostics(WriteFault::Full) => "the disk of the diagnostics is full",
            Self::Diagnostics(WriteFault::Hangs) => "the disk of the diagnostics hangs",
            Self::CertificateFiles => "certificate files hang",
            Self::Proxy(ServerFault::Dead) => "the proxy is dead",
            Self::Proxy(ServerFault::Slow) => "the proxy does not answer",
            Self::Proxy(ServerFault::Garbage) => "the proxy answers nonsense",
            Self::Vendor(ServerFault::Dead) => "the vendor is dead",
            Self::Vendor(ServerFault::Slow) => "the vendor does not answer",
            Self::Vendor(ServerFault::Garbage) => "the vendor answers nonsense",
            Self::Scrapers => "scrapers stall",
            Self::Browsers => "browsers stall",
            Self::OpenFiles => "open files are exhausted",
            Self::Threads => "threads are exhausted",
        })
    }
}
