//! `leasehold setup`: writes all files of a cluster into one folder, from its hosts and their sites.
//!
//! ```text
//!  cluster.secret, authority.secret, ca.pem   as `leasehold certs secret` writes them
//!  nodes/HOST/                                what belongs into /etc/leasehold there
//!  engine/, prometheus/                       each with its certificate
//! ```
//!
//! The folder is the list of members, so a later run only adds to it. It keeps what people have edited, and brings
//! the lists of members and the copies of the secret up to date.

mod nodes;

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use leasehold_authority::{Authorities, CERTIFICATE_MODE, KEY_MODE};
use leasehold_client::NODES_FILE;
use leasehold_server::config::{DEFAULT_ENGINES_PORT, read_vendor_key};
use leasehold_transport::{Callers, Role};
use leasehold_types::file_text::parse_output_path;
use serde::Serialize;

use self::nodes::{Host, NodeFile};
use super::certs::create_private_folder;
use super::certs::issue::{
    CertificateRequest, ProfileOptions, default_days, is_of_cluster, parse_profile_name,
};
use super::certs::secret::{AuthorityFiles, user_name};
use super::files::replace_file;
use super::preview::DRY_RUN_LINE;
use super::print::{Code, Effect, print_notice};
use super::profile::{PROFILES_FILE, Profile, first_profile_name};
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct SetupOptions {
    /// Each node's host name or IP address, and its data center, such as a.example=east. Add `,witness` for a node
    /// that only votes. Hosts of earlier runs stay.
    #[arg(value_name = "HOST=SITE")]
    hosts: Vec<Host>,
    /// The folder for the files. Keep it safe, because it has the cluster's secrets.
    #[arg(long, value_name = "DIR", default_value = "cluster", value_parser = parse_output_path)]
    out: PathBuf,
    /// The public key that your vendor gives you. Only the first run needs it.
    #[arg(long, value_name = "FILE")]
    trust: Option<PathBuf>,
    /// The name of your profile. Default: that of the first run, or `production`.
    #[arg(long, value_name = "NAME", value_parser = parse_profile_name)]
    profile: Option<String>,
    /// Changes nothing, and lists the files that would change.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Serialize)]
struct SetupOutput {
    hosts: Vec<String>,
    new_hosts: Vec<String>,
    /// The files that are new or have changed.
    files: Vec<PathBuf>,
}

/// The files that differ from what they should be, each with its content and permissions.
#[derive(Default)]
struct Plan(Vec<(PathBuf, String, u32)>);

const VENDOR_KEY_FILE: &str = "vendor.public.pem";
const PROMETHEUS_CONFIG: &str = include_str!("../../../../../../deploy/prometheus/prometheus.yml");
const PROMETHEUS_RULES: &str = include_str!("../../../../../../deploy/prometheus/rules.yml");
const ALERTMANAGER_CONFIG: &str =
    include_str!("../../../../../../deploy/prometheus/alertmanager.yml");

pub(super) fn run(options: &SetupOptions, output: Output) -> Result<(), Failure> {
    let out = &options.out;
    let (nodes, new_hosts) = nodes::merge(&out.join("nodes"), &options.hosts)?;
    let mut plan = Plan::default();
    let authorities = plan.add_secrets(out, nodes.len() > new_hosts.len())?;
    let vendor_key = plan.add_vendor_key(out, options.trust.as_deref())?;
    for NodeFile { host, text } in &nodes {
        let folder = out.join("nodes").join(&host.name);
        plan.put(folder.join("node.toml"), text.clone(), CERTIFICATE_MODE);
        plan.put(folder.join("cluster.secret"), authorities.secret_pem(Callers::Nodes), KEY_MODE);
        plan.put(folder.join(VENDOR_KEY_FILE), vendor_key.clone(), CERTIFICATE_MODE);
    }
    plan.add_prometheus(&out.join("prometheus"), &nodes);
    let earlier = || first_profile_name(&out.join("engine").join(PROFILES_FILE));
    let profile =
        options.profile.clone().or_else(earlier).unwrap_or_else(|| "production".to_owned());
    plan.add_clients(out, &profile, &nodes, &authorities)?;
    // All is checked before the first write, so a mistake leaves no files.
    for (file, content, mode) in plan.0.iter().filter(|_| !options.dry_run) {
        create_private_folder(file.parent().unwrap_or(Path::new("")))?;
        replace_file(file, content.as_bytes(), *mode)?;
    }
    if !new_hosts.is_empty() {
        nodes::layout_warning(&nodes).inspect(|warning| print_notice(Code::Risk, warning));
    }
    let result = SetupOutput {
        hosts: nodes.into_iter().map(|node| node.host.name).collect(),
        new_hosts,
        files: plan.0.into_iter().map(|(file, ..)| file).collect(),
    };
    output.print_change(Effect::new(!result.files.is_empty(), options.dry_run), &result, |result| {
        result.text(options, &profile)
    })
}

impl Plan {
    fn put(&mut self, file: PathBuf, content: String, mode: u32) {
        if std::fs::read_to_string(&file).ok().as_ref() != Some(&content) {
            self.0.push((file, content, mode));
        }
    }

    fn add_secrets(&mut self, out: &Path, has_nodes: bool) -> anyhow::Result<Authorities> {
        let AuthorityFiles { secret, authority, ca } = AuthorityFiles::in_folder(out);
        if has_nodes || [&secret, &authority, &ca].iter().any(|file| file.exists()) {
            let advice = "a running cluster may depend on these secrets: bring them back, or name another folder";
            return Authorities::read_folder(out).context(advice);
        }
        let authorities = Authorities::generate()?;
        self.put(secret, authorities.secret_pem(Callers::Nodes), KEY_MODE);
        self.put(authority, authorities.secret_pem(Callers::Clients), KEY_MODE);
        self.put(ca, authorities.public_pem(), CERTIFICATE_MODE);
        Ok(authorities)
    }

    /// Returns the text of the key.
    fn add_vendor_key(&mut self, out: &Path, given: Option<&Path>) -> Result<String, Failure> {
        let kept = out.join(VENDOR_KEY_FILE);
        let source = given.or(kept.exists().then_some(&kept));
        let source = source
            .ok_or_else(|| Failure::usage("give --trust FILE, the public key of your vendor"))?;
        read_vendor_key(source).map_err(|error| {
            Failure::failed(format!("--trust {error}")).with_code(Code::Invalid)
        })?;
        let text = super::profile::read_text(source)?;
        self.put(kept, text.clone(), CERTIFICATE_MODE);
        Ok(text)
    }

    fn add_prometheus(&mut self, folder: &Path, nodes: &[NodeFile]) {
        for (name, text) in
            [("prometheus.yml", PROMETHEUS_CONFIG), ("alertmanager.yml", ALERTMANAGER_CONFIG)]
        {
            if !folder.join(name).exists() {
                self.put(folder.join(name), text.to_owned(), CERTIFICATE_MODE);
            }
        }
        self.put(folder.join("rules.yml"), PROMETHEUS_RULES.to_owned(), CERTIFICATE_MODE);
        let mut targets =
            "# `leasehold setup` writes this file. Prometheus notices a change by itself.\n"
                .to_owned();
        for NodeFile { host: Host { name, site, .. }, .. } in nodes {
            let _ = writeln!(
                targets,
                "- {{ targets: [\"{name}:7403\"], labels: {{ site: \"{site}\" }} }}"
            );
        }
        self.put(folder.join("targets.yml"), targets, CERTIFICATE_MODE);
    }

    fn add_clients(
        &mut self,
        out: &Path,
        profile_name: &str,
        nodes: &[NodeFile],
        authorities: &Authorities,
    ) -> Result<(), Failure> {
        let profile = |hosts: Vec<&NodeFile>| ProfileOptions {
            host: hosts.into_iter().map(|node| node.host.name.clone()).collect(),
            profile: profile_name.to_owned(),
        };
        let granting = profile(nodes.iter().filter(|node| !node.host.is_witness).collect());
        let [engine, prometheus] = ["engine", "prometheus/certs"].map(|folder| out.join(folder));
        let addresses =
            nodes.iter().filter(|node| !node.host.is_witness).map(|NodeFile { host, .. }| {
                format!("\"{}:{DEFAULT_ENGINES_PORT}\" = \"{}\"\n", host.name, host.site)
            });
        let sites = "# The site of each node, for engines. `leasehold setup` writes this file.\n"
            .to_owned();
        self.put(engine.join(NODES_FILE), sites + &addresses.collect::<String>(), CERTIFICATE_MODE);
        let clients = [
            (Role::Engine, "engine".to_owned(), Some(&engine), granting),
            (Role::Viewer, "prometheus".to_owned(), Some(&prometheus), profile(Vec::new())),
            (Role::Admin, user_name(), None, profile(nodes.iter().collect())),
        ];
        for (role, name, out, profile) in &clients {
            let days = default_days(*role, name, authorities);
            let out = out.map(PathBuf::as_path);
            let request =
                CertificateRequest { role: *role, name, days, out, profile, may_replace: false };
            let Some(folder) = out else {
                // The operator's profile learns of new nodes by itself.
                if Profile::find_by_ca(|ca| is_of_cluster(ca, authorities)).is_none() {
                    self.0.extend(request.prepare(authorities)?.contents);
                }
                continue;
            };
            if !folder.join(format!("{name}.pem")).exists() {
                self.0.extend(request.prepare(authorities)?.contents);
                continue;
            }
            self.put(folder.join("ca.pem"), authorities.public_pem(), CERTIFICATE_MODE);
            if profile.has_hosts() {
                self.put(folder.join(PROFILES_FILE), request.profile_text()?, CERTIFICATE_MODE);
            }
        }
        Ok(())
    }
}

impl SetupOutput {
    fn text(&self, SetupOptions { out, dry_run, .. }: &SetupOptions, profile: &str) -> String {
        let files = self.files.iter().map(|file| format!("{}\n", file.display()));
        if self.files.is_empty() {
            return "unchanged: all files are up to date\n".to_owned();
        }
        if *dry_run {
            return files.collect::<String>() + DRY_RUN_LINE;
        }
        if self.new_hosts.is_empty() {
            return files.collect::<String>()
                + "These files have changed. Copy them to their machines.\n";
        }
        let out = out.display();
        let nodes = self.new_hosts.iter().map(|host| {
            format!("{out}/nodes/{host}: the files of that node, for /etc/leasehold\n")
        });
        let nodes: String = nodes.collect();
        if self.new_hosts.len() < self.hosts.len() {
            return format!(
                "{nodes}{out}/prometheus/targets.yml: give it to Prometheus\nThe other nodes need no change.\n"
            );
        }
        format!(
            "{nodes}{out}/engine: give it to the engines\n\
             {out}/prometheus: give it to Prometheus\n\
             Keep the folder `{out}` safe, because it has the secrets.\n\
             Add `--profile {profile}` to your commands, or set LEASEHOLD_PROFILE={profile}.\n"
        )
    }
}
