//! What a command learns about the cluster's nodes from the one that answers: their names, for texts, and their
//! addresses, for the profile's next command.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;

use leasehold_types::names::{NodeId, NodeName};
use leasehold_wire::v1;
use serde::{Deserialize, Serialize};

use super::files::replace_file;
use super::profile::user_folder;

static NAMES: OnceLock<BTreeMap<u64, String>> = OnceLock::new();

/// The node's name, or else its id.
pub(super) fn node_name(id: u64) -> String {
    NAMES.get().and_then(|names| names.get(&id)).cloned().unwrap_or_else(|| id.to_string())
}

pub(super) fn node_names(ids: &[u64]) -> String {
    ids.iter().map(|id| node_name(*id)).collect::<Vec<_>>().join(", ")
}

pub(super) fn are_names_known() -> bool {
    NAMES.get().is_some()
}

/// The members' addresses, as a profile has last seen them. They are in a file of their own, because the profile
/// may belong to all users, or to a configuration management.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct LearnedAddresses {
    /// The profile's own addresses. If these change, it may be for another cluster.
    learned_from: Vec<String>,
    pub(super) admin: Vec<String>,
    pub(super) engines: Vec<String>,
    #[serde(skip)]
    file: Option<PathBuf>,
}

impl LearnedAddresses {
    /// A missing or damaged file means that nothing was learned.
    pub(super) fn load(profile: &str, addresses: &[String]) -> Self {
        let file = user_folder().map(|folder| folder.join(format!("{profile}.members.toml")));
        let stored = file
            .as_ref()
            .and_then(|file| toml::from_str(&std::fs::read_to_string(file).ok()?).ok());
        let stored = stored.filter(|stored: &Self| stored.learned_from == addresses);
        Self { learned_from: addresses.to_vec(), file, ..stored.unwrap_or_default() }
    }

    fn update(&self, members: &[v1::Member]) {
        let addresses = |address: fn(&v1::Member) -> &String| {
            members.iter().map(address).filter(|address| !address.is_empty()).cloned().collect()
        };
        let (admin, engines) =
            (addresses(|it| &it.admin_address), addresses(|it| &it.engine_address));
        let learned = Self { admin, engines, ..self.clone() };
        if learned != *self
            && let Some((file, text)) = self.file.as_ref().zip(toml::to_string(&learned).ok())
        {
            // A user without a writable home still has the profile's addresses.
            let _ = file.parent().map(super::certs::create_private_folder);
            let _ = replace_file(file, text.as_bytes(), 0o600);
        }
    }
}

/// `members` is empty if the node is in no cluster, or can't list them.
pub(super) fn learn(members: &[v1::Member], addresses: &LearnedAddresses) {
    NAMES.get_or_init(|| {
        let named =
            members.iter().filter(|it| it.name != NodeName::from(NodeId(it.node_id)).as_str());
        named.map(|member| (member.node_id, member.name.clone())).collect()
    });
    if !members.is_empty() {
        addresses.update(members);
    }
}

/// `configured`, and then the other addresses.
pub(super) fn with_learned(configured: &[String], learned: &[String]) -> Vec<String> {
    let others = learned.iter().filter(|address| !configured.contains(address));
    configured.iter().chain(others).cloned().collect()
}
