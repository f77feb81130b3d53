//! A cluster's folder. It is the only list of hosts and fleets, and all other files in it follow from these.
//!
//! ```text
//!  cluster.secret, authority.secret, ca.pem   the cluster's authorities
//!  vendor.public.pem, revoked                 each node gets a copy
//!  nodes/HOST/                                what belongs into /etc/leasehold there
//!  engine/, fleets/NAME/, prometheus/         each with its certificate
//! ```
//!
//! A folder from `leasehold certs secret` has only the authorities.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use leasehold_authority::{Authorities, tls_files_of};
use leasehold_client::NODES_FILE;
use leasehold_display::quote_for_shell;
use leasehold_server::config::RevokedFile;
use leasehold_transport::{Callers, Role};
use leasehold_types::client_certificate::CertificateId;

use super::clients::renew_certificate;
use super::nodes::{self, NODE_FILE, NodeFile};
use super::plan::Plan;
use crate::cli::certs::read_id;
use crate::cli::certs::secret::AuthorityFiles;
use crate::cli::profile::{PROFILES_FILE, Profile, first_profile_name, read_text};

pub(in crate::cli) const DEFAULT_FOLDER: &str = "cluster";
pub(super) const VENDOR_KEY_FILE: &str = "vendor.public.pem";
/// Every cluster has this fleet.
pub(super) const FIRST_FLEET: &str = "engine";
const PROMETHEUS_CONFIG: &str = include_str!("../../../../../../deploy/prometheus/prometheus.yml");
const PROMETHEUS_RULES: &str = include_str!("../../../../../../deploy/prometheus/rules.yml");
const ALERTMANAGER_CONFIG: &str =
    include_str!("../../../../../../deploy/prometheus/alertmanager.yml");

pub(in crate::cli) struct Folder {
    pub(in crate::cli) path: PathBuf,
    pub(in crate::cli) authorities: Authorities,
    /// The text of the vendor's key, and the name of the cluster's profile. A folder without hosts has neither.
    pub(super) vendor_key: Option<String>,
    pub(super) profile: Option<String>,
    pub(super) nodes: Vec<NodeFile>,
    /// Except the first.
    pub(super) fleets: BTreeSet<String>,
    pub(super) revoked: RevokedFile,
}

impl Folder {
    pub(super) fn exists(path: &Path) -> anyhow::Result<bool> {
        let AuthorityFiles { secret, authority, ca } = AuthorityFiles::in_folder(path);
        Ok([secret, authority, ca].iter().any(|file| file.exists())
            || !nodes::host_folders(path)?.is_empty())
    }

    pub(in crate::cli) fn read(path: &Path, authorities: Authorities) -> anyhow::Result<Self> {
        let vendor_key = Some(path.join(VENDOR_KEY_FILE)).filter(|file| file.exists());
        let fleets = list(&path.join("fleets"))?.into_iter().filter_map(|folder| {
            let name = folder.file_name()?.to_str()?;
            tls_files_of(&folder, name).certificate.exists().then(|| name.to_owned())
        });
        Ok(Self {
            path: path.to_owned(),
            authorities,
            vendor_key: vendor_key.map(|file| read_text(&file)).transpose()?,
            profile: first_profile_name(&path.join(FIRST_FLEET).join(PROFILES_FILE)),
            nodes: nodes::read_all(path)?,
            fleets: fleets.collect(),
            revoked: read_revoked(path)?,
        })
    }

    pub(in crate::cli) fn has_hosts(&self) -> bool {
        !self.nodes.is_empty()
    }

    pub(super) fn profile_name(&self) -> &str {
        self.profile.as_deref().unwrap_or("production")
    }

    pub(super) fn admin_addresses(&self) -> Vec<String> {
        self.nodes.iter().filter_map(NodeFile::admin_address).collect()
    }

    pub(super) fn engine_addresses(&self) -> Vec<String> {
        self.nodes.iter().filter_map(NodeFile::engine_address).collect()
    }

    /// If this is interrupted, repeating the step of a rotation makes the files agree again.
    pub(in crate::cli) fn plan_authorities(&self, plan: &mut Plan) {
        let AuthorityFiles { secret, authority, ca } = AuthorityFiles::in_folder(&self.path);
        plan.put_secret(secret, self.authorities.secret_pem(Callers::Nodes));
        plan.put_secret(authority, self.authorities.secret_pem(Callers::Clients));
        plan.put(ca, self.authorities.public_pem());
    }

    /// Brings the folders of nodes, fleets and Prometheus up to date.
    pub(in crate::cli) fn plan_parts(&self, plan: &mut Plan) -> anyhow::Result<()> {
        if !self.has_hosts() {
            return Ok(());
        }
        let put_copies = |plan: &mut Plan, folder: &Path| {
            if let Some(key) = &self.vendor_key {
                plan.put(folder.join(VENDOR_KEY_FILE), key.clone());
            }
            if !self.revoked.text.is_empty() {
                plan.put(folder.join(RevokedFile::NAME), self.revoked.text.clone());
            }
        };
        put_copies(plan, &self.path);
        for NodeFile { host, text, .. } in &self.nodes {
            let folder = self.path.join("nodes").join(&host.name);
            plan.put(folder.join(NODE_FILE), text.clone());
            plan.put_secret(
                folder.join("cluster.secret"),
                self.authorities.secret_pem(Callers::Nodes),
            );
            put_copies(plan, &folder);
        }
        for fleet in [FIRST_FLEET].into_iter().chain(self.fleets.iter().map(String::as_str)) {
            self.plan_fleet(plan, fleet)?;
        }
        self.plan_prometheus(plan)
    }

    fn plan_fleet(&self, plan: &mut Plan, name: &str) -> anyhow::Result<()> {
        let folder = fleet_folder(&self.path, name);
        renew_certificate(plan, self, tls_files_of(&folder, name), Role::Engine, name)?;
        let files = tls_files_of(Path::new(""), name);
        let profile = Profile::for_client(Role::Engine, files, Vec::new(), self.engine_addresses());
        plan.put(folder.join(PROFILES_FILE), profile.to_section(self.profile_name())?);
        let mut sites =
            "# The site of each node, for engines. `leasehold setup` writes this file.\n"
                .to_owned();
        for (address, node) in
            self.nodes.iter().filter_map(|node| Some((node.engine_address()?, node)))
        {
            let _ = writeln!(sites, "\"{address}\" = \"{}\"", node.host.site);
        }
        plan.put(folder.join(NODES_FILE), sites);
        Ok(())
    }

    fn plan_prometheus(&self, plan: &mut Plan) -> anyhow::Result<()> {
        let folder = self.path.join("prometheus");
        for (name, text) in
            [("prometheus.yml", PROMETHEUS_CONFIG), ("alertmanager.yml", ALERTMANAGER_CONFIG)]
        {
            if !folder.join(name).exists() {
                plan.put(folder.join(name), text.to_owned());
            }
        }
        plan.put(folder.join("rules.yml"), PROMETHEUS_RULES.to_owned());
        let mut targets =
            "# `leasehold setup` writes this file. Prometheus notices a change by itself.\n"
                .to_owned();
        for NodeFile { host, config, .. } in &self.nodes {
            let (name, port, site) = (&host.name, config.http.listen.port(), &host.site);
            let _ = writeln!(
                targets,
                "- {{ targets: [\"{name}:{port}\"], labels: {{ site: \"{site}\" }} }}"
            );
        }
        plan.put(folder.join("targets.yml"), targets);
        let files = tls_files_of(&fleet_folder(&self.path, PROMETHEUS), "prometheus");
        renew_certificate(plan, self, files, Role::Viewer, "prometheus")
    }
}

/// Stands for a fleet's name in [`fleet_folder`], and is no valid one.
const PROMETHEUS: &str = "prometheus/certs";

pub(super) fn fleet_folder(cluster: &Path, name: &str) -> PathBuf {
    match name {
        FIRST_FLEET | PROMETHEUS => cluster.join(name),
        _ => cluster.join("fleets").join(name),
    }
}

/// The certificates that the folder has of a client: its present one, and the copies of earlier ones.
pub(in crate::cli) fn certificates_of(cluster: &Path, name: &str) -> BTreeSet<CertificateId> {
    let folders = [FIRST_FLEET, PROMETHEUS, name].map(|owner| fleet_folder(cluster, owner));
    let files = folders.iter().flat_map(|folder| list(folder).unwrap_or_default());
    let prefix = format!("{name}.pem");
    let own = files.filter(|file| {
        file.file_name().is_some_and(|it| it.to_string_lossy().starts_with(&prefix))
    });
    own.filter_map(|file| read_id(&file).ok()).collect()
}

fn read_revoked(cluster: &Path) -> anyhow::Result<RevokedFile> {
    let mut revoked = RevokedFile::read(&cluster.join(RevokedFile::NAME));
    revoked.problem.take().map_or(Ok(revoked), |problem| Err(anyhow::Error::msg(problem)))
}

/// Adds these ids to the file `revoked` and its copies. This needs no valid `node.toml`.
pub(in crate::cli) fn record_revocations(
    cluster: &Path,
    ids: impl IntoIterator<Item = CertificateId>,
) -> anyhow::Result<()> {
    let (mut revoked, mut plan) = (read_revoked(cluster)?, Plan::default());
    revoked.add(ids);
    for folder in [cluster.to_owned()].into_iter().chain(nodes::host_folders(cluster)?) {
        plan.put(folder.join(RevokedFile::NAME), revoked.text.clone());
    }
    plan.carry_out()
}

/// The option that names the folder in a command, unless that is the default.
pub(in crate::cli) fn folder_option(option: &str, cluster: &Path) -> String {
    let is_default = cluster == Path::new(DEFAULT_FOLDER);
    if is_default {
        String::new()
    } else {
        format!(" {option} {}", quote_for_shell(&cluster.to_string_lossy()))
    }
}

/// The entries of a folder, which may be missing, in the order of their names.
pub(super) fn list(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(folder).and_then(|entries| {
        entries.map(|entry| Ok(entry?.path())).collect::<Result<BTreeSet<_>, _>>()
    });
    match paths {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        paths => {
            paths.map(Vec::from_iter).with_context(|| format!("{} can't be read", folder.display()))
        }
    }
}
