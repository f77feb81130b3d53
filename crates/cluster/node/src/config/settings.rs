//! Flattens a node's configuration into a list of its effective settings, each with its default.
//!
//! The command line prints this list. The parser also uses it to name the right section for a
//! misplaced key.

use std::fmt::{self, Display};
use std::path::Path;

use leasehold_ledger::time::Timings;
use leasehold_transport::ListenerKind;

use super::cluster::default_certificate_lifetime_s;
use super::{
    AuditConfig, ClusterConfig, DashboardOptions, IdSource, ListenerConfig, LogConfig, NodeConfig,
    SnapshotPolicy, utc,
};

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
    NoFixedDefault,
    /// `None`: the setting is not used.
    Fixed(Option<String>),
}

impl Setting {
    /// Whether the setting has a fixed default, and its value differs from that default.
    #[must_use]
    pub fn differs_from_default(&self) -> bool {
        matches!(&self.default, DefaultValue::Fixed(default) if *default != self.value)
    }
}

impl Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.value.as_deref().unwrap_or("none");
        write!(f, "{}.{} = {value}", self.section, self.key)
    }
}

impl NodeConfig {
    /// Every setting of the node, section by section.
    #[must_use]
    pub fn settings(&self) -> Vec<Setting> {
        let mut settings = self.node_settings();
        settings.extend(self.cluster.iter().flat_map(cluster_settings));
        for (kind, listener) in self.listeners() {
            settings.extend(listener_settings(kind, listener));
        }
        if self.dashboard.is_some() {
            // The keys of a section stay together.
            let tls = settings.iter().position(|setting| setting.section == "dashboard.tls");
            let index = tls.unwrap_or(settings.len());
            settings.splice(index..index, dashboard_settings(&self.dashboard_options));
        }

        let mut cloud = SettingsSection::new("cloud");
        for (key, value) in self.cloud.values() {
            cloud.add(key, value.map(quoted), None);
        }
        cloud.add("ca_only", Some(self.cloud.trusts_only_ca_file()), Some(false));
        settings.extend(cloud.settings);
        settings.extend(timings_settings(&self.timings));

        let SnapshotPolicy { every_entries, keep_entries } = self.snapshots;
        let default = SnapshotPolicy::default();
        let mut snapshots = SettingsSection::new("snapshots");
        snapshots.add("every_entries", Some(every_entries), Some(default.every_entries));
        snapshots.add("keep_entries", Some(keep_entries), Some(default.keep_entries));
        settings.extend(snapshots.settings);

        let LogConfig { level, format, suppress_sensitive_data } = self.log;
        let default = LogConfig::default();
        let mut log = SettingsSection::new("log");
        let quoted_lowercase = |value: &dyn fmt::Debug| quoted(format!("{value:?}").to_lowercase());
        log.add("level", Some(quoted_lowercase(&level)), Some(quoted_lowercase(&default.level)));
        log.add("format", Some(quoted_lowercase(&format)), Some(quoted_lowercase(&default.format)));
        log.add("suppress_sensitive_data", Some(suppress_sensitive_data), Some(false));
        settings.extend(log.settings);

        let AuditConfig { file, journald, syslog } = &self.audit;
        let mut audit = SettingsSection::new("audit");
        audit.add("file", file.as_deref().map(quoted_path), None);
        audit.add("journald", Some(journald), Some(&false));
        audit.add("syslog", Some(syslog), Some(&false));
        settings.extend(audit.settings);
        settings
    }

    fn node_settings(&self) -> Vec<Setting> {
        let node = &self.node;
        let mut section = SettingsSection::new("node");
        // A random id holds only if this process starts the node.
        let is_known = node.id_source != IdSource::Random;
        section.add_derived("id", is_known.then(|| node.id()));
        section.add_derived("name", (is_known || node.name.is_some()).then(|| quoted(node.name())));
        section.add_required("site", quoted(&node.site));
        section.add("witness", Some(node.is_witness), Some(false));
        section.add("time_zone", Some(quoted(&node.time_zone)), Some(quoted(utc())));
        section.add_required("data_dir", quoted_path(&node.data_dir));
        let [engines, admin] = self.advertised_addresses();
        let peers = Some(self.peer_address()).filter(|address| !address.is_empty());
        section.add_derived("peer_address", peers.map(quoted));
        section.add_derived("engine_address", engines.map(quoted));
        section.add_derived("admin_address", admin.map(quoted));
        section.settings
    }
}

fn cluster_settings(cluster: &ClusterConfig) -> Vec<Setting> {
    let mut section = SettingsSection::new("cluster");
    section.add_required("members", quoted_list(&cluster.members));
    section.add_derived("secret_file", cluster.secret_file.as_deref().map(quoted_path));
    section.add_required("trust", quoted_list(cluster.trust.iter().map(|file| file.display())));
    section.add_list("hosts", &cluster.hosts);
    let lifetime_s = Some(cluster.certificate_lifetime_s);
    section.add("certificate_lifetime_s", lifetime_s, Some(default_certificate_lifetime_s()));
    section.settings
}

fn listener_settings(kind: ListenerKind, listener: &ListenerConfig) -> Vec<Setting> {
    let mut section = SettingsSection::new(kind.as_str());
    section.add_required("listen", quoted(listener.listen));
    let connections_max = listener.limits(kind).connections_max;
    let default_connections_max = listener.default_limits(kind).connections_max;
    section.add("connections_max", Some(connections_max), Some(default_connections_max));
    if kind == ListenerKind::Engines {
        section.add("units_max", listener.units_max(), None);
    }
    let Some(tls) = listener.tls() else {
        // A listener without TLS must have this setting, and this is its only valid value.
        section.add_required("plain_text", quoted("on loopback only"));
        return section.settings;
    };
    let mut tls_section = SettingsSection::new(&format!("{}.tls", kind.as_str()));
    if let Some(files) = tls.files() {
        tls_section.add_required("ca", quoted_path(&files.ca));
        tls_section.add_required("certificate", quoted_path(&files.certificate));
        tls_section.add_required("key", quoted_path(&files.key));
    }
    tls_section.add("revoked", tls.revoked.as_deref().map(quoted_path), None);
    let is_always_required = kind.always_requires_certificate();
    let is_required = is_always_required || listener.requires_client_certificate();
    if listener.needs_certificate_choice(kind) {
        tls_section.add_required("require_client_certificate", is_required.to_string());
    } else {
        tls_section.add("require_client_certificate", Some(is_required), Some(is_always_required));
    }
    section.settings.into_iter().chain(tls_section.settings).collect()
}

fn dashboard_settings(options: &DashboardOptions) -> Vec<Setting> {
    let mut dashboard = SettingsSection::new("dashboard");
    dashboard.add("url", options.url.as_ref().map(quoted), None);
    dashboard.add("label", options.label.as_ref().map(quoted), None);
    dashboard.add_list("trusted_proxies", &options.trusted_proxies.0);
    let Some(identity) = &options.identity else { return dashboard.settings };
    let mut section = SettingsSection::new("dashboard.identity");
    section.add_required("proxies", quoted_list(&identity.proxies.0));
    section.add("certificate_name", identity.certificate_name.as_ref().map(quoted), None);
    section.add_required("header", quoted(&identity.header));
    section.add("groups_header", identity.groups_header.as_ref().map(quoted), None);
    section.add_list("admins", &identity.admins);
    section.add_list("operators", &identity.operators);
    section.add_list("viewers", &identity.viewers);
    dashboard.settings.into_iter().chain(section.settings).collect()
}

fn timings_settings(timings: &Timings) -> Vec<Setting> {
    let values = |timings: &Timings| {
        let Timings { lease_ms, heartbeat_ms, checkout_ttl_ms, .. } = *timings;
        let Timings { clock_drift_ppm, margin_ms, election_max_ms, .. } = *timings;
        [
            ("lease_ms", lease_ms),
            ("heartbeat_ms", heartbeat_ms),
            ("checkout_ttl_ms", checkout_ttl_ms),
            ("clock_drift_ppm", clock_drift_ppm),
            ("margin_ms", margin_ms),
            ("election_max_ms", election_max_ms),
        ]
    };
    let mut section = SettingsSection::new("timings");
    for ((key, value), (_, default)) in values(timings).into_iter().zip(values(&Timings::default()))
    {
        section.add(key, Some(value), Some(default));
    }
    section.settings
}

/// A minimal configuration, whose list of settings shows which section a key belongs to.
const CONFIG_WITH_ALL_SECTIONS: &str = r#"
node = { id = 1, site = "a", peer_address = "a:1" }
cluster = { members = ["a:1"], secret_file = "a", trust = ["a"] }
engines.tls = { ca = "a", certificate = "a", key = "a", require_client_certificate = true }
dashboard.identity = { proxies = ["::1"], header = "a", viewers = ["a"] }
"#;

/// Explains the parser's error about a key that is in the wrong section.
pub(super) fn misplaced_key_hint(error: &str) -> Option<String> {
    let (_, rest) = error.split_once("unknown field `")?;
    let (key, _) = rest.split_once('`')?;
    let settings = NodeConfig::parse(CONFIG_WITH_ALL_SECTIONS, Path::new("")).ok()?.settings();
    let section = settings.into_iter().find(|setting| setting.key == key)?.section;
    Some(format!("\n{key} belongs to the section [{section}]"))
}

/// A section of the file, while its settings are collected.
struct SettingsSection {
    name: String,
    settings: Vec<Setting>,
}

impl SettingsSection {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), settings: Vec::new() }
    }

    /// Adds a setting that has no default.
    fn add_required(&mut self, key: &'static str, value: impl Display) {
        self.push(key, Some(value.to_string()), DefaultValue::NoFixedDefault);
    }

    /// Adds a setting whose default depends on other settings.
    fn add_derived(&mut self, key: &'static str, value: Option<impl Display>) {
        self.push(key, value.map(|value| value.to_string()), DefaultValue::NoFixedDefault);
    }

    /// Adds a setting with a fixed default. `None` means "not used", for the value and the default.
    fn add<Value: Display>(
        &mut self,
        key: &'static str,
        value: Option<Value>,
        default: Option<Value>,
    ) {
        let [value, default] = [value, default].map(|value| Some(value?.to_string()));
        self.push(key, value, DefaultValue::Fixed(default));
    }

    /// Adds a list that is empty by default.
    fn add_list(&mut self, key: &'static str, items: &[impl Display]) {
        self.add(key, Some(quoted_list(items)), Some("[]".to_owned()));
    }

    fn push(&mut self, key: &'static str, value: Option<String>, default: DefaultValue) {
        self.settings.push(Setting { section: self.name.clone(), key, value, default });
    }
}

/// Formats text as a TOML string.
fn quoted(text: impl Display) -> String {
    toml::Value::String(text.to_string()).to_string()
}

fn quoted_list(items: impl IntoIterator<Item = impl Display>) -> String {
    format!("[{}]", items.into_iter().map(quoted).collect::<Vec<_>>().join(", "))
}

fn quoted_path(path: &Path) -> String {
    quoted(path.display())
}
