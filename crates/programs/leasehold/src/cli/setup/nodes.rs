//! The nodes' `node.toml` in a cluster's folder. People edit them, so each run only adds hosts to `members`, or removes them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use leasehold_server::config::{Machine, NodeConfig, host_of};
use leasehold_types::names::{Address, SiteName};
use serde::Deserialize;
use toml::Spanned;

use super::hosts::Host;
use crate::cli::profile::read_text;

pub(super) const NODE_FILE: &str = "node.toml";

pub(super) struct NodeFile {
    /// Has the name of the node's folder.
    pub(super) host: Host,
    pub(super) text: String,
    pub(super) config: NodeConfig,
    /// As they are written, in the order of `config`.
    members: Spanned<Vec<String>>,
}

#[derive(Deserialize)]
struct WrittenConfig {
    cluster: WrittenCluster,
}

#[derive(Deserialize)]
struct WrittenCluster {
    members: Spanned<Vec<String>>,
}

/// The folder of each host, in the cluster's folder.
pub(super) fn host_folders(cluster: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut folders = super::folder::list(&cluster.join("nodes"))?;
    folders.retain(|folder| folder.join(NODE_FILE).exists());
    Ok(folders)
}

/// In the order of their list of members.
pub(super) fn read_all(cluster: &Path) -> anyhow::Result<Vec<NodeFile>> {
    let mut by_address = BTreeMap::new();
    for folder in host_folders(cluster)? {
        let (path, name) = (folder.join(NODE_FILE), folder.file_name().unwrap_or_default());
        let node = NodeFile::parse(&name.to_string_lossy(), read_text(&path)?)
            .with_context(|| format!("{} is not valid", path.display()))?;
        let address = node.config.peer_address();
        if let Some(other) = by_address.insert(address.clone(), node) {
            anyhow::bail!(
                "{} and the folder of {} are both for {address}: move the copy out of `nodes`",
                folder.display(),
                other.host.name
            );
        }
    }
    let mut nodes = Vec::from_iter(by_address.into_values());
    nodes.sort_by_cached_key(|node| {
        node.addresses().iter().position(|member| member.as_str() == node.config.peer_address())
    });
    Ok(nodes)
}

impl NodeFile {
    pub(super) fn parse(host: &str, text: String) -> anyhow::Result<Self> {
        let machine =
            Machine { host_name: host.trim_matches(['[', ']']).to_owned(), has_address: |_| false };
        let config = NodeConfig::parse_for(&machine, &text, Path::new(""))?;
        ensure!(config.cluster.is_some(), "it has no section [cluster]");
        let members = toml::from_str::<WrittenConfig>(&text)?.cluster.members;
        let (site, is_witness) = (config.node.site.clone(), config.node.is_witness);
        Ok(Self { host: Host { name: host.to_owned(), site, is_witness }, text, config, members })
    }

    pub(super) fn addresses(&self) -> &[Address] {
        self.config.cluster.as_ref().map_or(&[], |cluster| &cluster.members)
    }

    pub(super) fn lists(&self, host: &str) -> bool {
        self.addresses().iter().any(|member| is_at(member, host))
    }

    /// The list of members without the hosts that `leave`, and with those that `join`.
    pub(super) fn members_after(&self, leave: &[String], join: &[String]) -> Vec<String> {
        let stays = |address: &Address, host: &String| !is_at(address, host) || join.contains(host);
        let entries = self.members.get_ref().iter().zip(self.addresses());
        let kept = entries.filter(|(_, address)| leave.iter().all(|host| stays(address, host)));
        let new = join.iter().filter(|host| !self.lists(host));
        kept.map(|(entry, _)| entry).chain(new).cloned().collect()
    }

    pub(super) fn change_members(
        &mut self,
        leave: &[String],
        join: &[String],
    ) -> anyhow::Result<()> {
        let members = self.members_after(leave, join);
        if members != *self.members.get_ref() {
            let mut text = self.text.clone();
            text.replace_range(self.members.span(), &toml::Value::from(members).to_string());
            *self = Self::parse(&self.host.name, text)?;
        }
        Ok(())
    }

    pub(super) fn engine_address(&self) -> Option<String> {
        let [engines, _] = self.config.advertised_addresses();
        engines.filter(|_| !self.host.is_witness).map(|address| address.to_string())
    }

    pub(super) fn admin_address(&self) -> Option<String> {
        let [_, admin] = self.config.advertised_addresses();
        admin.map(|address| address.to_string())
    }
}

fn is_at(address: &Address, host: &str) -> bool {
    host_of(address) == host.trim_matches(['[', ']'])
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
