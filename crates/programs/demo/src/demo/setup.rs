//! Writes the demo's files with `leasehold setup`, as an operator does. It then edits each `node.toml`, so that the demo
//! can run beside other nodes, and behind its proxies.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use leasehold_local_cluster::layout::{NodeLayout, NodePorts};
use tokio::process::Command;
use toml::{Table, Value};

/// Stands for a machine. No node listens there.
fn host(index: usize) -> String {
    format!("127.74.0.{}", index + 1)
}

pub(super) fn node_folder(home: &Path, index: usize) -> PathBuf {
    home.join("cluster/nodes").join(host(index))
}

pub(super) fn fleet_folder(home: &Path, fleet: &str) -> PathBuf {
    home.join("cluster/fleets").join(fleet)
}

/// Has the certificate of the holder `admin`.
pub(super) fn admin_folder(home: &Path) -> PathBuf {
    home.join(".config/leasehold/demo")
}

/// `home` is also the operator's home, so the user's own profiles stay as they are.
pub(super) async fn write_files(
    program: &Path,
    home: &Path,
    vendor_key: &Path,
    nodes: &[NodeLayout],
    fleets: impl Iterator<Item = String>,
) -> anyhow::Result<()> {
    let mut setup = Command::new(program);
    setup.env_clear().env("HOME", home).current_dir(home).kill_on_drop(true);
    setup.args(["setup", "--profile", "demo", "--trust"]).arg(vendor_key);
    setup.args(
        nodes.iter().enumerate().map(|(index, node)| format!("{}={}", host(index), node.site)),
    );
    let output = setup.args(fleets.map(|fleet| format!("--fleet={fleet}"))).output().await;
    let output = output.context("leasehold can't be run")?;
    ensure!(
        output.status.success(),
        "leasehold setup: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let peer_address =
        |node: &NodeLayout| node.peer_address.unwrap_or(node.ports.peers).to_string();
    for node in nodes {
        let NodePorts { engines, admin, peers, http, dashboard } = node.ports;
        let mut config: Table = std::fs::read_to_string(node.config_path())?.parse()?;
        let mut set = |section: &str, key: &str, value: Value| {
            config
                .get_mut(section)
                .and_then(Value::as_table_mut)
                .map(|it| it.insert(key.to_owned(), value));
        };
        set("node", "id", node.id.cast_signed().into());
        set("node", "peer_address", peer_address(node).into());
        set("cluster", "members", Vec::from_iter(nodes.iter().map(peer_address)).into());
        for (section, listen) in [("engines", engines), ("admin", admin), ("peers", peers)] {
            set(section, "listen", listen.to_string().into());
        }
        // A browser would warn of the cluster's own CA.
        for (section, listen) in
            [("http", http)].into_iter().chain(dashboard.map(|listen| ("dashboard", listen)))
        {
            let plain =
                format!("listen = '{listen}'\nplain_text = 'on loopback only'").parse::<Table>()?;
            config.insert(section.to_owned(), plain.into());
        }
        std::fs::write(node.config_path(), config.to_string())?;
    }
    Ok(())
}
