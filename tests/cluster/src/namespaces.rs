//! A network namespace for each node. A bridge connects them, and packet filters cut connections.
//!
//! This process must run in a network namespace of its own, because the bridge has a fixed name and
//! fixed addresses. The bridge disappears with that namespace. The namespace of a node disappears
//! when its holder process ends.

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
    /// The nodes with filter rules. To remove rules at all of a hundred nodes would take seconds.
    filtered_nodes: Mutex<BTreeSet<u64>>,
}

/// The last byte of this process's own address, which all engines use.
const HUB_OCTET: u8 = 254;
const UNSHARE_TIMEOUT: Duration = Duration::from_secs(5);

/// The address of a party: that of a node, or else that of this process.
pub(crate) fn party_address(party: u64) -> Ipv4Addr {
    let last = u8::try_from(party).ok().filter(|last| *last < HUB_OCTET).unwrap_or(HUB_OCTET);
    Ipv4Addr::new(10, 83, 0, last)
}

impl NetworkNamespaces {
    /// Makes the bridge.
    ///
    /// # Errors
    /// A command of the system failed.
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

    /// Makes the namespace of node `id`, and connects it to the bridge.
    ///
    /// # Errors
    /// A command of the system failed.
    pub(crate) async fn add(&mut self, id: u64) -> Result<(), String> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sleep", "infinity"]).stdin(Stdio::null());
        let holder = command.spawn().map_err(|error| format!("unshare: {error}"))?;
        let process = holder.id();
        self.keeper_processes.insert(id, holder);
        let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
        let own = namespace("self");
        wait_until("the holder process has a namespace of its own", UNSHARE_TIMEOUT, async || {
            namespace(&process.to_string()).filter(|it| Some(it) != own.as_ref())
        })
        .await;
        run_command(&format!("ip link add node{id} type veth peer name wire netns {process}"))?;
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

    /// The words in front of a command that run it in the namespace of node `id`.
    pub(crate) fn launcher(&self, id: u64) -> Vec<String> {
        self.nsenter_command(id, "").split_whitespace().map(str::to_owned).collect()
    }

    /// Drops all packets from party `from` to party `to`. One of them has to be a node, because
    /// engines have no namespace in which packets can be filtered.
    ///
    /// # Errors
    /// A command of the system failed.
    pub(crate) fn cut(&self, from: u64, to: u64) -> Result<(), String> {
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
    /// A command of the system failed.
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
        let process = self.keeper_processes.get(&id).map_or(0, Child::id);
        format!("nsenter --net=/proc/{process}/ns/net {line}")
    }
}

impl Drop for NetworkNamespaces {
    fn drop(&mut self) {
        for holder in self.keeper_processes.values_mut() {
            // An error means that the holder process has ended already.
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}
