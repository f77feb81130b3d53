//! Turns a node's machine off. The kernel of a killed process still answers: it closes the connections,
//! and refuses new ones. A machine without power sends nothing, so others notice only by their deadlines.
//!
//! Packet filters do that, so this process must have a network namespace of its own.

use std::collections::BTreeSet;
use std::fs;

use crate::cluster::Cluster;
use crate::command::run_command;

/// With this variable, [`Cluster::kill_9`] also turns the machine off: see `make slow T=silent`.
const SILENT_KILLS_VAR: &str = "LEASEHOLD_TEST_SILENT_KILLS";

pub(crate) fn are_kills_silent() -> bool {
    std::env::var_os(SILENT_KILLS_VAR).is_some()
}

impl Cluster {
    /// Kills node `id`, and drops all packets to and from its sockets until it is started again.
    ///
    /// # Panics
    /// If the node does not run, or this process is in the machine's own network.
    pub fn power_off(&mut self, id: u64) {
        let network_of = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        assert_ne!(network_of("self"), network_of("1"), "this test needs its own network");
        let process = self.process(id);
        process.pause();
        let pid = process.id();
        let rules = socket_ports(pid).into_iter().flat_map(|(local, remote)| match remote {
            0 => [format!("tcp dport {local} drop ;"), format!("tcp sport {local} drop ;")],
            _ => [(local, remote), (remote, local)]
                .map(|(from, to)| format!("tcp sport {from} tcp dport {to} drop ;")),
        });
        // At the input, so that the sender gets no error.
        let chain = format!("type filter hook input priority 0 ; {}", String::from_iter(rules));
        self.run_nft(id, &format!("add table inet off{pid} {{ chain off {{ {chain} }} ; }}"));
        self.powered_off.insert(id, pid);
        self.processes.kill(id).expect("a running node");
    }

    pub(crate) fn power_on(&mut self, id: u64) {
        if let Some(pid) = self.powered_off.remove(&id) {
            self.run_nft(id, &format!("delete table inet off{pid}"));
        }
    }

    fn run_nft(&self, id: u64, command: &str) {
        let launcher = self.namespace_launcher(id).join(" ");
        run_command(&format!("{launcher} nft {command}")).expect("a packet filter");
    }
}

/// The local and remote port of each TCP socket of a process. A listener's remote port is 0.
fn socket_ports(pid: u32) -> BTreeSet<(u16, u16)> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).expect("a running process").flatten();
    let files: BTreeSet<_> = files.filter_map(|file| fs::read_link(file.path()).ok()).collect();
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();
    let table = fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("its sockets");
    let rows = table.lines().filter_map(|row| {
        let [_, local, remote, _, _, _, _, _, _, inode, ..] =
            Vec::from_iter(row.split_whitespace())[..]
        else {
            return None;
        };
        let is_own = files.contains(std::path::Path::new(&format!("socket:[{inode}]")));
        port(local).zip(port(remote)).filter(|_| is_own)
    });
    rows.collect()
}
