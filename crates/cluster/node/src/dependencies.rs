//! A health registry for a node's non-critical dependencies, such as DNS, syslog or the history
//! database. The node keeps granting licenses when they fail.
//!
//! The code that uses a dependency updates its [`DependencyHealth`]. A failure shows in
//! `leasehold status` and in the metric `leasehold_dependency_failing`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_host::DependencyHealth;
use leasehold_ledger::id::ShortText;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    Resolver,
    Log,
    AuditFile,
    AuditStore,
    Syslog,
    Journald,
    ServiceManager,
    History,
    Diagnostics,
    CertificateFiles,
    /// The listener for metrics and health checks. It is failing while it rejects connections.
    Scrapers,
    /// The dashboard's listener. It is failing while it rejects connections.
    Browsers,
    OpenFiles,
    Threads,
    /// The record of unlimited units.
    Autonomy,
    /// The path to the leader. It is failing while the node loses a leader again and again that stays in office.
    Network,
    Backups,
    /// It is failing while the data disk is nearly full.
    DiskSpace,
}

/// The cause of each failure, by [`Dependency::name`]. Nodes send this to the leader, so it may
/// have names that only a newer version knows.
pub type DependencyFailures = BTreeMap<ShortText, ShortText>;

/// The health of a node's dependencies. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Dependencies(Arc<Mutex<Vec<(Dependency, DependencyHealth)>>>);

impl Dependency {
    pub const ALL: [Self; 18] = [
        Self::Resolver,
        Self::Log,
        Self::AuditFile,
        Self::AuditStore,
        Self::Syslog,
        Self::Journald,
        Self::ServiceManager,
        Self::History,
        Self::Diagnostics,
        Self::CertificateFiles,
        Self::Scrapers,
        Self::Browsers,
        Self::OpenFiles,
        Self::Threads,
        Self::Autonomy,
        Self::Network,
        Self::Backups,
        Self::DiskSpace,
    ];

    /// The value of the label `dependency`.
    pub fn name(self) -> &'static str {
        self.name_and_symptom().0
    }

    /// What the node can't do while this fails, such as `can't write its log`.
    pub fn symptom(self) -> &'static str {
        self.name_and_symptom().1
    }

    fn name_and_symptom(self) -> (&'static str, &'static str) {
        match self {
            Self::Resolver => ("resolver", "can't rely on DNS"),
            Self::Log => ("log", "can't write its log to standard error"),
            Self::AuditFile => ("audit_file", "can't write the audit trail to its file"),
            Self::AuditStore => {
                ("audit_store", "can't store the audit trail in its data directory")
            }
            Self::Syslog => ("syslog", "can't send the audit trail to syslog"),
            Self::Journald => ("journald", "can't send the audit trail to journald"),
            Self::ServiceManager => ("service_manager", "can't notify systemd"),
            Self::History => ("history", "can't store the history of use"),
            Self::Diagnostics => ("diagnostics", "can't store the runs of `leasehold doctor`"),
            Self::CertificateFiles => ("certificate_files", "can't reload its certificates"),
            Self::Scrapers => ("scrapers", "rejects connections to its metrics and health pages"),
            Self::Browsers => ("browsers", "rejects connections to its dashboard"),
            Self::OpenFiles => ("open_files", "can't open files or connections"),
            Self::Threads => ("threads", "can't start threads"),
            Self::Network => ("network", "loses its leader again and again"),
            Self::Backups => ("backups", "can't save its backups"),
            Self::DiskSpace => ("disk_space", "stops when its data disk is full"),
            Self::Autonomy => (
                "autonomy",
                "can't write to its data directory. It keeps serving, but don't restart it before that is repaired",
            ),
        }
    }
}

impl Dependencies {
    /// Registers a dependency, and returns the health handle that its user keeps up to date.
    pub fn track(&self, dependency: Dependency) -> DependencyHealth {
        let health = DependencyHealth::default();
        self.add(dependency, &health);
        health
    }

    /// Registers an existing health handle. A dependency may have several.
    pub fn add(&self, dependency: Dependency, health: &DependencyHealth) {
        self.lock().push((dependency, health.clone()));
    }

    /// The dependencies that fail now, each with its cause.
    pub fn failing(&self) -> BTreeMap<Dependency, String> {
        let list = self.lock();
        list.iter()
            .filter_map(|(dependency, health)| Some((*dependency, health.failure()?)))
            .collect()
    }

    /// The failing dependencies in the form that is sent to other nodes.
    pub fn report(&self) -> DependencyFailures {
        let failing = self.failing().into_iter();
        failing
            .map(|(dependency, cause)| {
                (ShortText::from_text_lossy(dependency.name()), ShortText::from_text_lossy(&cause))
            })
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Dependency, DependencyHealth)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A warning for each failure at the node with this name.
pub fn warnings(node_name: String, failures: &DependencyFailures) -> impl Iterator<Item = String> {
    failures.iter().map(move |(name, cause)| {
        let dependency =
            Dependency::ALL.into_iter().find(|dependency| dependency.name() == name.as_str());
        let symptom = dependency.map_or("has a dependency that fails", Dependency::symptom);
        format!("node {node_name} {symptom} ({name}): {cause}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_a_warning_with_its_node_and_cause_until_it_ends() {
        let dependencies = Dependencies::default();
        let log = dependencies.track(Dependency::Log);
        let current_warnings =
            || warnings("east-2".to_owned(), &dependencies.report()).collect::<Vec<_>>();
        log.set_failure(Some("No space left on device".to_owned()));
        let full =
            "node east-2 can't write its log to standard error (log): No space left on device";
        assert_eq!(current_warnings(), [full]);
        log.set_failure(None);
        assert_eq!(current_warnings(), [""; 0]);
    }

    #[test]
    fn the_runbook_has_a_row_for_each_dependency() {
        let runbook = include_str!("../../../../docs/troubleshooting.md");
        for name in Dependency::ALL.map(Dependency::name) {
            assert!(runbook.contains(&format!("`{name}`")), "{name}");
        }
    }
}
