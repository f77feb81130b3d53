//! The nodes' `node.toml`: those that the folder has already, and those of new hosts.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

use anyhow::Context;
use leasehold_types::names::SiteName;
use serde::Deserialize;
use toml::Spanned;

use crate::cli::Failure;
use crate::cli::certs::issue::parse_host;
use crate::cli::profile::read_text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// As it stands before a port.
    pub(super) name: String,
    pub(super) site: SiteName,
    pub(super) is_witness: bool,
}

pub(super) struct NodeFile {
    pub(super) host: Host,
    pub(super) text: String,
}

/// The keys of a `node.toml` that this command needs.
#[derive(Deserialize)]
struct WrittenConfig {
    node: WrittenNode,
    cluster: WrittenCluster,
}

#[derive(Deserialize)]
struct WrittenNode {
    name: Option<String>,
    site: SiteName,
    #[serde(default)]
    witness: bool,
}

#[derive(Deserialize)]
struct WrittenCluster {
    members: Spanned<Vec<String>>,
}

const MAX_HOSTS: usize = 100;

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (host, rest) =
            text.split_once('=').ok_or("expected HOST=SITE, such as a.example=east")?;
        let site = rest.strip_suffix(",witness");
        if site.unwrap_or(rest).contains(',') {
            return Err("expected a space between two hosts".to_owned());
        }
        Ok(Self {
            name: parse_host(&host.to_ascii_lowercase())
                .map_err(|_| "expected a host without a port, such as a.example")?,
            site: site.unwrap_or(rest).parse().map_err(|error| format!("{error}"))?,
            is_witness: site.is_some(),
        })
    }
}

/// Returns the files of the earlier hosts and of the `given` ones, all with the same members, and the new hosts.
pub(super) fn merge(
    folder: &Path,
    given: &[Host],
) -> Result<(Vec<NodeFile>, Vec<String>), Failure> {
    let earlier = read_earlier(folder)?;
    let mut hosts: Vec<Host> = earlier.iter().map(|(file, _)| file.host.clone()).collect();
    for host in given {
        match hosts.iter().find(|known| known.name == host.name) {
            None => hosts.push(host.clone()),
            Some(known) if known == host => {}
            Some(Host { name, site, .. }) => {
                return Err(Failure::usage(format!(
                    "{name} is set up differently already, in site {site}. To change that, remove the node, and delete {}",
                    folder.join(name).display()
                )));
            }
        }
    }
    if !(1..=MAX_HOSTS).contains(&hosts.len()) {
        return Err(Failure::usage(format!(
            "give 1 to {MAX_HOSTS} hosts, such as a.example=east b.example=west c.example=central"
        )));
    }
    let members =
        toml::Value::from(Vec::from_iter(hosts.iter().map(|host| host.name.as_str()))).to_string();
    let new_hosts = &hosts[earlier.len()..];
    let mut names: Vec<String> =
        earlier.iter().filter_map(|(_, config)| config.node.name.clone()).collect();
    let mut files = Vec::new();
    for (mut file, config) in earlier {
        file.text.replace_range(config.cluster.members.span(), &members);
        files.push(file);
    }
    for host in new_hosts {
        let name = host.node_name(&names);
        files.push(NodeFile { host: host.clone(), text: host.config_text(&name, &members) });
        names.push(name);
    }
    Ok((files, new_hosts.iter().map(|host| host.name.clone()).collect()))
}

/// In the order of their list of members.
fn read_earlier(folder: &Path) -> anyhow::Result<Vec<(NodeFile, WrittenConfig)>> {
    if !folder.exists() {
        return Ok(Vec::new());
    }
    let mut earlier = Vec::new();
    for entry in
        std::fs::read_dir(folder).with_context(|| format!("{} can't be read", folder.display()))?
    {
        let entry = entry?;
        let path = entry.path().join("node.toml");
        if !path.exists() {
            continue;
        }
        let text = read_text(&path)?;
        let config: WrittenConfig =
            toml::from_str(&text).with_context(|| format!("{} is not valid", path.display()))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let host = Host { name, site: config.node.site.clone(), is_witness: config.node.witness };
        earlier.push((NodeFile { host, text }, config));
    }
    earlier.sort_by_key(|(NodeFile { host, .. }, config)| {
        (
            config.cluster.members.get_ref().iter().position(|member| *member == host.name),
            host.name.clone(),
        )
    });
    Ok(earlier)
}

impl Host {
    fn address(&self) -> Option<IpAddr> {
        self.name.trim_matches(['[', ']']).parse().ok()
    }

    /// The first part of the host name, or else such as `east-1`.
    fn node_name(&self, taken: &[String]) -> String {
        let label =
            self.name.split('.').next().filter(|_| self.address().is_none()).map(str::to_owned);
        let numbered = (1..=MAX_HOSTS).map(|number| format!("{}-{number}", self.site));
        label.into_iter().chain(numbered).find(|name| !taken.contains(name)).unwrap_or_default()
    }

    fn config_text(&self, name: &str, members: &str) -> String {
        let Self { name: host, site, is_witness } = self;
        // Several nodes on one machine differ in their loopback addresses.
        let is_loopback = self.address().is_some_and(|address| address.is_loopback());
        let listen = match self.address() {
            _ if is_loopback => host,
            Some(IpAddr::V6(_)) => "[::]",
            Some(IpAddr::V4(_)) | None => "0.0.0.0",
        };
        let mut text = format!(
            "# `leasehold setup` keeps `members` up to date, and leaves the rest to you.\n\
             [node]\nname = \"{name}\"\nsite = \"{site}\"\npeer_address = \"{host}:7402\"\n{}{}\n\
             [cluster]\nmembers = {members}\nsecret_file = \"cluster.secret\"\ntrust = [\"{}\"]\n",
            if *is_witness { "witness = true\n" } else { "" },
            if is_loopback { "data_dir = \"data\"\n" } else { "" },
            super::VENDOR_KEY_FILE,
        );
        let closed = "tls = { require_client_certificate = true }\n";
        let listeners = [
            ("engines", 7400, closed),
            ("admin", 7401, ""),
            ("peers", 7402, ""),
            ("http", 7403, closed),
            ("dashboard", 7404, "tls = {}\n"),
        ];
        for (section, port, tls) in
            listeners.into_iter().filter(|(.., tls)| is_loopback || !tls.is_empty())
        {
            let _ = write!(text, "\n[{section}]\nlisten = \"{listen}:{port}\"\n{tls}");
        }
        text
    }
}

pub(super) fn layout_warning(nodes: &[NodeFile]) -> Option<String> {
    let mut votes: BTreeMap<&SiteName, usize> = BTreeMap::new();
    for node in nodes {
        *votes.entry(&node.host.site).or_default() += 1;
    }
    let (site, count) = votes.iter().max_by_key(|(_, count)| **count)?;
    match votes.len() {
        1 => (*count == 2).then(|| "two nodes stop granting if either fails: add a third".to_owned()),
        2 => Some("two sites fail over only after `leasehold cluster two-sites`: run it once the cluster has its licenses".to_owned()),
        _ => (2 * count >= nodes.len()).then(|| {
            format!("site {site} has {count} of {} votes, so its failure would stop all sites: add a node elsewhere", nodes.len())
        }),
    }
}
