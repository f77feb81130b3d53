//! Network partitions with Linux network namespaces. Each node runs in its own namespace, a bridge
//! connects them, and nftables rules drop packets. `network.rs` uses this for clusters with
//! `NetworkMode::Namespaces`. A *party* is one end of a connection: a node, or a group of engines
//! (SDK clients) in the test process.
//!
//! This process must run in a network namespace of its own, because the bridge has a fixed name and
//! fixed addresses. The bridge disappears with that namespace. The namespace of a node disappears
//! when its keeper process exits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::command::run_command;
use crate::wait::wait_until;

#[derive(Debug, Default)]
pub(crate) struct NetworkNamespaces {
    /// For each node, a process that only keeps the node's namespace alive.
    keeper_processes: BTreeMap<u64, Child>,
    /// The nodes that have filter rules. `heal` flushes only these, because flushing the rules of a
    /// hundred nodes would take seconds.
    filtered_nodes: Mutex<BTreeSet<u64>>,
}

/// The last octet of the bridge's address. This process, and so every engine, uses that address.
const HUB_OCTET: u8 = 254;
/// How long a keeper process may take to enter its new namespace.
const UNSHARE_TIMEOUT: Duration = Duration::from_secs(5);

/// The IP address of a party: `10.83.0.<id>` for a node, and the bridge's address for engines,
/// whose party numbers are larger.
pub(crate) fn party_address(party: u64) -> Ipv4Addr {
    let octet = u8::try_from(party).ok().filter(|octet| *octet < HUB_OCTET).unwrap_or(HUB_OCTET);
    Ipv4Addr::new(10, 83, 0, octet)
}

impl NetworkNamespaces {
    /// Creates the bridge.
    ///
    /// # Errors
    /// If a system command fails.
    pub(crate) fn new() -> Result<Self, String> {
        for line in [
            "ip link set lo up".to_owned(),
            "ip link add hub type bridge".to_owned(),
            format!("ip addr add {}/24 dev hub", party_address(u64::MAX)),
            "ip link set hub up".to_owned(),
        ] {
            run_command(&line)?;
        }
        Ok(Self::default())
    }

    /// Creates the namespace of node `id`, and connects it to the bridge with a veth pair.
    ///
    /// # Errors
    /// If a system command fails.
    pub(crate) async fn add(&mut self, id: u64) -> Result<(), String> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sleep", "infinity"]).stdin(Stdio::null());
        let keeper = command.spawn().map_err(|error| format!("unshare: {error}"))?;
        let pid = keeper.id();
        self.keeper_processes.insert(id, keeper);
        let namespace_of = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let own_namespace = namespace_of("self");
        // Until `unshare` has made its system call, the keeper is still in this process's
        // namespace.
        wait_until("the keeper process has a namespace of its own", UNSHARE_TIMEOUT, async || {
            namespace_of(&pid.to_string())
                .filter(|keeper_namespace| Some(keeper_namespace) != own_namespace.as_ref())
        })
        .await;
        run_command(&format!("ip link add node{id} type veth peer name wire netns {pid}"))?;
        run_command(&format!("ip link set node{id} master hub up"))?;
        for line in [
            "ip link set lo up".to_owned(),
            format!("ip addr add {}/24 dev wire", party_address(id)),
            "ip link set wire up".to_owned(),
            "nft add table inet faults".to_owned(),
            "nft add chain inet faults in { type filter hook input priority 0 ; }".to_owned(),
            "nft add chain inet faults out { type filter hook output priority 0 ; }".to_owned(),
        ] {
            run_command(&self.nsenter_command(id, &line))?;
        }
        Ok(())
    }

    /// The command prefix that runs a program in the namespace of node `id`.
    pub(crate) fn launcher(&self, id: u64) -> Vec<String> {
        self.nsenter_command(id, "").split_whitespace().map(str::to_owned).collect()
    }

    /// Drops all packets from party `from` to party `to`. One of them has to be a node, because
    /// engines have no namespace in which packets can be filtered.
    ///
    /// # Errors
    /// If a system command fails.
    pub(crate) fn cut(&self, from: u64, to: u64) -> Result<(), String> {
        // Filter at the receiver if it is a node, and otherwise at the sender.
        let (node, rule) = if self.keeper_processes.contains_key(&to) {
            (to, format!("nft add rule inet faults in ip saddr {} drop", party_address(from)))
        } else {
            (from, format!("nft add rule inet faults out ip daddr {} drop", party_address(to)))
        };
        self.filtered_nodes().insert(node);
        run_command(&self.nsenter_command(node, &rule)).map(drop)
    }

    /// Removes all filter rules.
    ///
    /// # Errors
    /// If a system command fails.
    pub(crate) fn heal(&self) -> Result<(), String> {
        for id in std::mem::take(&mut *self.filtered_nodes()) {
            run_command(&self.nsenter_command(id, "nft flush table inet faults"))?;
        }
        Ok(())
    }

    fn filtered_nodes(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.filtered_nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The command that runs `line` in the namespace of node `id`.
    fn nsenter_command(&self, id: u64, line: &str) -> String {
        let pid = self.keeper_processes.get(&id).map_or(0, Child::id);
        format!("nsenter --net=/proc/{pid}/ns/net {line}")
    }
}

impl Drop for NetworkNamespaces {
    fn drop(&mut self) {
        for keeper in self.keeper_processes.values_mut() {
            // An error means that the keeper process has exited already.
            let _ = keeper.kill();
            let _ = keeper.wait();
        }
    }
}
