//! Every setting in force, with its default.

use std::fmt::{self, Display};
use std::path::Path;

use leasehold_core::time::Timings;

use super::{AuditConfig, ListenerConfig, LogConfig, NodeConfig, SnapshotPolicy, utc};
use crate::tls::{Limits, ListenerKind};

/// A setting of a node, written as in its configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Such as `engines.tls`.
    pub section: String,
    pub key: &'static str,
    /// `None`: the setting is not used.
    pub value: Option<String>,
    pub default: DefaultValue,
}

/// What applies if a setting is not in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefaultValue {
    /// The setting must be in the file, or its default depends on other settings.
    Missing,
    /// `None`: the setting is not used.
    Is(Option<String>),
}

impl Setting {
    /// Whether the setting has a default, and another value.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        matches!(&self.default, DefaultValue::Is(default) if *default != self.value)
    }
}

impl Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.value.as_deref().unwrap_or("none");
        write!(f, "{}.{} = {value}", self.section, self.key)
    }
}

impl NodeConfig {
    /// Every setting of the node, section by section, in the order of the example.
    #[must_use]
    pub fn settings(&self) -> Vec<Setting> {
        let mut all = self.of_node();
        for (kind, listener) in self.listeners() {
            all.extend(of_listener(kind, listener));
        }
        let mut cloud = Section::new("cloud");
        for (key, value) in self.cloud.values() {
            cloud.add(key, value.map(quoted), None);
        }
        cloud.add("ca_only", Some(self.cloud.trusts_only_ca_file()), Some(false));
        all.extend(cloud.settings);
        all.extend(of_timings(&self.timings));
        let (SnapshotPolicy { every_entries, keep_entries }, default) =
            (self.snapshots, SnapshotPolicy::default());
        let mut snapshots = Section::new("snapshots");
        snapshots.add("every_entries", Some(every_entries), Some(default.every_entries));
        snapshots.add("keep_entries", Some(keep_entries), Some(default.keep_entries));
        all.extend(snapshots.settings);
        let (LogConfig { level, format }, default) = (self.log, LogConfig::default());
        let mut log = Section::new("log");
        let lower = |value: &dyn fmt::Debug| quoted(format!("{value:?}").to_lowercase());
        log.add("level", Some(lower(&level)), Some(lower(&default.level)));
        log.add("format", Some(lower(&format)), Some(lower(&default.format)));
        all.extend(log.settings);
        let AuditConfig { file, journald, syslog } = &self.audit;
        let mut audit = Section::new("audit");
        audit.add("file", file.as_deref().map(path), None);
        audit.add("journald", Some(journald), Some(&false));
        audit.add("syslog", Some(syslog), Some(&false));
        all.extend(audit.settings);
        all
    }

    fn of_node(&self) -> Vec<Setting> {
        let node = &self.node;
        let mut section = Section::new("node");
        section.require("id", node.id());
        section.require("name", quoted(node.name()));
        section.require("site", quoted(&node.site));
        section.add("time_zone", Some(quoted(&node.time_zone)), Some(quoted(utc())));
        section.require("data_dir", path(&node.data_dir));
        let [engines, admin] = self.told_addresses();
        let peers = Some(self.peer_address()).filter(|address| !address.is_empty());
        section.depend("peer_address", peers.map(quoted));
        section.depend("engine_address", engines.map(quoted));
        section.depend("admin_address", admin.map(quoted));
        section.settings
    }
}

fn of_listener(kind: ListenerKind, listener: &ListenerConfig) -> Vec<Setting> {
    let mut section = Section::new(kind.as_str());
    section.require("listen", quoted(listener.listen));
    let connections_max = [listener.limits(kind), Limits::of(kind)].map(|it| it.connections_max);
    section.add("connections_max", Some(connections_max[0]), Some(connections_max[1]));
    if kind == ListenerKind::Engines {
        section.add("units_max", listener.units_max(), None);
    }
    let Some(tls) = listener.tls() else {
        section.require("plain_text", quoted("on loopback only"));
        return section.settings;
    };
    let mut protection = Section::new(&format!("{}.tls", kind.as_str()));
    let files = tls.files();
    protection.require("ca", path(&files.ca));
    protection.require("certificate", path(&files.certificate));
    protection.require("key", path(&files.key));
    protection.add("revoked", files.revoked.as_deref().map(path), None);
    let always = kind.always_wants_certificate();
    let is_required = always || listener.wants_certificate();
    protection.add("require_client_certificate", Some(is_required), Some(always));
    section.settings.into_iter().chain(protection.settings).collect()
}

fn of_timings(timings: &Timings) -> Vec<Setting> {
    let values = |it: &Timings| {
        let Timings { lease_ms, heartbeat_ms, checkout_ttl_ms, .. } = *it;
        let Timings { clock_drift_ppm, margin_ms, election_max_ms, .. } = *it;
        [
            ("lease_ms", lease_ms),
            ("heartbeat_ms", heartbeat_ms),
            ("checkout_ttl_ms", checkout_ttl_ms),
            ("clock_drift_ppm", clock_drift_ppm),
            ("margin_ms", margin_ms),
            ("election_max_ms", election_max_ms),
        ]
    };
    let mut section = Section::new("timings");
    for ((key, value), (_, default)) in values(timings).into_iter().zip(values(&Timings::default()))
    {
        section.add(key, Some(value), Some(default));
    }
    section.settings
}

/// A configuration with every section, to look up keys.
const EVERY_SECTION: &str = r#"
node = { id = 1, site = "a", data_dir = "a" }
engines = { listen = "127.0.0.1:1", tls = { ca = "a", certificate = "a", key = "a" } }
admin = { listen = "127.0.0.1:2", plain_text = "on loopback only" }
http = { listen = "127.0.0.1:3", plain_text = "on loopback only" }
"#;

/// Explains the parser's error about a key that stands in the wrong section.
pub(super) fn right_section(error: &str) -> Option<String> {
    let (_, rest) = error.split_once("unknown field `")?;
    let (key, _) = rest.split_once('`')?;
    let settings = toml::from_str::<NodeConfig>(EVERY_SECTION).ok()?.settings();
    let section = settings.into_iter().find(|setting| setting.key == key)?.section;
    Some(format!("\n{key} belongs to the section [{section}]"))
}

/// A section of the file, while its settings are collected.
struct Section {
    name: String,
    settings: Vec<Setting>,
}

impl Section {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), settings: Vec::new() }
    }

    /// Adds a setting that has no default.
    fn require(&mut self, key: &'static str, value: impl Display) {
        self.depend(key, Some(value));
    }

    /// Adds a setting whose default depends on other settings.
    fn depend(&mut self, key: &'static str, value: Option<impl Display>) {
        self.push(key, value.map(|it| it.to_string()), DefaultValue::Missing);
    }

    fn add<Value: Display>(
        &mut self,
        key: &'static str,
        value: Option<Value>,
        default: Option<Value>,
    ) {
        let [value, default] = [value, default].map(|it| Some(it?.to_string()));
        self.push(key, value, DefaultValue::Is(default));
    }

    fn push(&mut self, key: &'static str, value: Option<String>, default: DefaultValue) {
        self.settings.push(Setting { section: self.name.clone(), key, value, default });
    }
}

fn quoted(text: impl Display) -> String {
    toml::Value::String(text.to_string()).to_string()
}

fn path(path: &Path) -> String {
    quoted(path.display())
}
