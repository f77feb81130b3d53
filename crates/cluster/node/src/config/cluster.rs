//! The section `[cluster]`: the list of members from which a cluster forms itself, and the secret from
//! which each node issues its certificate. All machines have the same section, so a node must find
//! out which entry is its own.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use leasehold_ledger::id::{Address, NodeName};
use serde::Deserialize;

use super::InvalidConfig;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// The peer address of each node. The first node founds the cluster.
    #[serde(deserialize_with = "parse_members")]
    pub members: Vec<Address>,
    /// Without it, each listener needs certificate files.
    pub secret_file: Option<PathBuf>,
    /// Files with the vendor's public keys.
    pub trust: Vec<PathBuf>,
    /// More names under which clients reach this node, such as that of a load balancer.
    #[serde(default)]
    pub hosts: Vec<String>,
    #[serde(default = "default_certificate_lifetime_s")]
    pub certificate_lifetime_s: u64,
}

/// What tells a machine's entry from the others.
#[derive(Clone, Debug)]
pub struct Machine {
    pub host_name: String,
    pub has_address: fn(IpAddr) -> bool,
}

const DEFAULT_PEERS_PORT: u16 = 7402;
const MAX_MEMBERS: usize = 100;
/// The limit of a [`NodeName`].
const MAX_NAME_BYTES: usize = 63;
/// A node checks every 5 s whether a third of the lifetime is over. The limit is ten years.
const CERTIFICATE_LIFETIMES_S: std::ops::RangeInclusive<u64> = 20..=315_360_000;

pub(super) fn default_certificate_lifetime_s() -> u64 {
    90 * 86_400
}

impl Machine {
    #[must_use]
    pub fn local() -> Self {
        Self {
            host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            has_address: |address| UdpSocket::bind((address, 0)).is_ok(),
        }
    }
}

impl ClusterConfig {
    pub(super) fn validate(&self) -> Result<(), InvalidConfig> {
        if self.trust.is_empty() {
            return Err(InvalidConfig::NoTrustedKey);
        }
        let value = self.certificate_lifetime_s;
        if !CERTIFICATE_LIFETIMES_S.contains(&value) {
            return Err(InvalidConfig::CertificateLifetime { value });
        }
        Ok(())
    }

    /// Returns the entry that `peer_address` names or, without it, the entry of `machine`.
    pub(super) fn own_entry(
        &self,
        peer_address: Option<&Address>,
        machine: &Machine,
    ) -> Result<&Address, InvalidConfig> {
        let list = |entries: &[&Address]| {
            entries.iter().map(|entry| entry.as_str()).collect::<Vec<_>>().join(", ")
        };
        let all: Vec<&Address> = self.members.iter().collect();
        if let Some(address) = peer_address {
            let listed =
                all.iter().find(|entry| entry.as_str().eq_ignore_ascii_case(address.as_str()));
            return listed.copied().ok_or_else(|| InvalidConfig::PeerAddressNotListed {
                address: address.clone(),
                members: list(&all),
            });
        }
        let host_name = machine.host_name.to_ascii_lowercase();
        let matching = |is_match: &dyn Fn(&str) -> bool| -> Vec<&Address> {
            all.iter().copied().filter(|entry| is_match(host_of(entry))).collect()
        };
        let mut own = matching(&|host| host == host_name);
        if own.is_empty() {
            // Often only one of the two names has its domain.
            own = matching(&|host| match host.parse() {
                Ok(address) => (machine.has_address)(address),
                Err(_) => first_label(host) == host_name || host == first_label(&host_name),
            });
        }
        match own[..] {
            [entry] => Ok(entry),
            [] => Err(InvalidConfig::HostNotListed { host_name, members: list(&all) }),
            _ => Err(InvalidConfig::HostListedTwice { host_name, entries: list(&own) }),
        }
    }

    /// The default name of the node at `entry`: the shortest form that no other entry has.
    pub(super) fn name_of(&self, entry: &Address) -> Option<NodeName> {
        let forms = |entry: &Address| {
            let host = host_of(entry);
            let short = if host.parse::<IpAddr>().is_ok() { host } else { first_label(host) };
            [short.to_owned(), host.to_owned(), format!("{host}:{}", port_of(entry))]
        };
        let others = self.members.iter().filter(|other| *other != entry);
        let taken: BTreeSet<String> = others.flat_map(forms).collect();
        let free = forms(entry).into_iter().find(|form| !taken.contains(form))?;
        let name = free.replace(':', "-");
        name.get(..MAX_NAME_BYTES).unwrap_or(&name).parse().ok()
    }

    pub(super) fn resolve_paths(&mut self, directory: &Path) {
        for file in self.trust.iter_mut().chain(&mut self.secret_file) {
            *file = directory.join(&file);
        }
    }
}

/// The host of an address, without the brackets around an IPv6 address.
#[must_use]
pub fn host_of(address: &Address) -> &str {
    let (host, _) = address.as_str().rsplit_once(':').unwrap_or_default();
    host.trim_start_matches('[').trim_end_matches(']')
}

pub(super) fn port_of(address: &Address) -> u16 {
    let (_, port) = address.as_str().rsplit_once(':').unwrap_or_default();
    port.parse().unwrap_or(DEFAULT_PEERS_PORT)
}

pub(super) fn with_port(address: &Address, port: u16) -> Option<Address> {
    let (host, _) = address.as_str().rsplit_once(':')?;
    format!("{host}:{port}").parse().ok()
}

fn first_label(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

/// Reads the list in the form that nodes compare: in lower case, and each entry with its port.
fn parse_members<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Address>, D::Error> {
    let invalid = serde::de::Error::custom;
    let entries = Vec::<String>::deserialize(deserializer)?;
    if !(1..=MAX_MEMBERS).contains(&entries.len()) {
        return Err(invalid(format!(
            "expected 1 to {MAX_MEMBERS} members, such as [\"a.example\"]"
        )));
    }
    let mut members: Vec<Address> = Vec::new();
    for entry in entries {
        let text = entry.trim().to_ascii_lowercase();
        let has_port = text.contains(':') && !text.ends_with(']');
        let is_bare_ipv6 = text.matches(':').count() > 1 && !text.starts_with('[');
        let text = if has_port { text } else { format!("{text}:{DEFAULT_PEERS_PORT}") };
        let address: Address = text.parse().ok().filter(|_| !is_bare_ipv6).ok_or_else(|| {
            invalid(format!(
                "`{entry}` is no member: expected HOST or HOST:PORT, such as a.example, 10.0.0.1:7402 or [fd00::1]"
            ))
        })?;
        if members.contains(&address) {
            return Err(invalid(format!("`{entry}` is in the list twice")));
        }
        members.push(address);
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(members: &str) -> Result<ClusterConfig, String> {
        toml::from_str(&format!("members = [{members}]\ntrust = ['key']"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_machine_finds_its_entry_and_its_name() {
        let machine = |host_name: &str| Machine {
            host_name: host_name.to_owned(),
            has_address: |address| address == IpAddr::from([10, 0, 0, 2]),
        };
        for (members, host_name, expected) in [
            ("'A.example', 'b.example'", "a.Example", Ok(("a.example:7402", "a"))),
            ("'a.example', 'b.example:9'", "b", Ok(("b.example:9", "b"))),
            ("'a', 'b'", "b.example", Ok(("b:7402", "b"))),
            ("'l.east', 'l.west'", "l.west", Ok(("l.west:7402", "l.west"))),
            ("'10.0.0.1', '10.0.0.2'", "b", Ok(("10.0.0.2:7402", "10.0.0.2"))),
            ("'a.example', 'b.example'", "b.other", Err("b.other is not in cluster.members")),
            ("'l.east', 'l.west'", "l", Err("l.east:7402, l.west:7402")),
        ] {
            let cluster = cluster(members).unwrap();
            match (cluster.own_entry(None, &machine(host_name)), expected) {
                (Ok(entry), Ok((address, name))) => {
                    assert_eq!(entry.as_str(), address);
                    assert_eq!(cluster.name_of(entry).unwrap().as_str(), name);
                }
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (found, _) => panic!("{host_name} in {members}: {found:?}"),
            }
        }
    }

    #[test]
    fn nodes_on_one_host_have_different_names() {
        let cluster = cluster("'a:1', 'a:2', '[fd00::1]'").unwrap();
        let names = cluster.members.iter().map(|entry| cluster.name_of(entry).unwrap().to_string());
        assert_eq!(names.collect::<Vec<_>>(), ["a-1", "a-2", "fd00--1"]);
    }

    #[test]
    fn a_malformed_list_is_refused() {
        for (members, expected) in [
            ("", "1 to 100 members"),
            ("'a', 'A:7402'", "in the list twice"),
            ("'a, b'", "`a, b` is no member"),
            ("'https://a'", "is no member"),
            ("'fd00::1'", "is no member"),
        ] {
            let error = cluster(members).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
