//! The fixture of one conformance scenario: everything around the SDK under test.
//!
//! It has two fake license server nodes, `a` and `b`, which share one model of the cluster. It also
//! issues TLS certificates, and can shift the wall clock of the SDK's process with libfaketime.
//! `scenario.rs` creates one environment for each scenario, and calls it for the steps.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context, Result};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use tempfile::TempDir;
use tokio::sync::watch;

use crate::cluster_state::ScriptedClusterState;
use crate::handshake::NodeTls;
use crate::scripted_node::ScriptedNode;
use crate::vendor;

pub struct ScenarioEnvironment {
    pub(crate) nodes: [ScriptedNode; 2],
    cluster_state: watch::Sender<ScriptedClusterState>,
    /// Holds the engine's PEM files, the vendor's keys, the runner's log, and the offset of the fake wall clock.
    directory: TempDir,
}

impl ScenarioEnvironment {
    /// Starts the nodes `a` and `b`, which grant everything.
    ///
    /// # Errors
    /// No port is free, or the temporary directory can't be created.
    pub fn new() -> Result<Self> {
        // Each environment has its own loopback address, made from the process id and a counter. So
        // nothing else takes the port of a node while that node is down.
        static ENVIRONMENT_COUNT: AtomicU8 = AtomicU8::new(0);
        let [pid_low, pid_high, ..] = std::process::id().to_le_bytes();
        let last_octet = ENVIRONMENT_COUNT.fetch_add(1, Ordering::Relaxed) % 250 + 1;
        let address = SocketAddr::from(([127, pid_high | 0x80, pid_low, last_octet], 0));
        let cluster_state = watch::Sender::default();
        let start = |name| ScriptedNode::start(name, address, cluster_state.clone());
        let nodes = [start("a")?, start("b")?];
        let directory = tempfile::tempdir()?;
        vendor::write_key_files(directory.path())?;
        Ok(Self { nodes, cluster_state, directory })
    }

    /// Replaces `$a` and `$b` by the addresses of the nodes, `$cluster` by their cluster's id,
    /// `$tls` by the engine's files, `$folder` by their folder, and `$keys` by that of the vendor's keys.
    #[must_use]
    pub fn expand_variables(&self, text: &str) -> String {
        let files = ["ca.pem", "engine.pem", "engine-key.pem"]
            .map(|name| self.path(name).display().to_string());
        let [a, b] = self.nodes.each_ref().map(|node| node.address.to_string());
        text.replace("$a", &a)
            .replace("$b", &b)
            .replace("$tls", &files.join(" "))
            .replace("$cluster", &vendor::CLUSTER.to_string())
            .replace("$folder", &self.directory.path().display().to_string())
            .replace("$keys", &self.directory.path().display().to_string())
    }

    /// Creates the file for the runner's standard error.
    pub(crate) fn create_log(&self) -> Result<File> {
        Ok(File::create(self.path("log"))?)
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    pub(crate) fn statistic(&self, name: &str) -> Result<String> {
        self.cluster_state.borrow().statistic(name).context("the cluster has no such figure")
    }

    /// Rotates the CA: gives the nodes and the engine certificates from a new CA, and makes them
    /// trust only that CA.
    pub(crate) fn replace_certificates(&self) -> Result<()> {
        let validity = ValidityPeriod::days(1);
        let ca = CertificateAuthority::create("Conformance", validity)?;
        let issue = |role, hosts| {
            ca.issue(&CertificateSubject { identity: Identity::new(role, "test"), hosts, validity })
        };
        let engine = issue(Role::Engine, Vec::new())?;
        let [a, b] = self.nodes.each_ref().map(|node| node.address);
        for (name, text) in [
            ("ca.pem", ca.pem()),
            ("engine.pem", engine.certificate),
            ("engine-key.pem", engine.key),
            ("nodes.toml", format!("'{a}' = 'east'\n'{b}' = 'west'\n")),
        ] {
            std::fs::write(self.path(name), text)?;
        }
        for node in &self.nodes {
            let certificate = issue(Role::Peer, vec![node.address.ip().to_string()])?;
            node.set_tls(NodeTls::new(&ca, &certificate)?);
        }
        Ok(())
    }

    /// Preloads libfaketime into `command`, so that [`Self::set_wall_clock`] can move its wall
    /// clock. The monotonic clock stays real.
    pub(crate) fn fake_wall_clock(&self, command: &mut Command) -> Result<()> {
        command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
        command.env("FAKETIME_TIMESTAMP_FILE", self.path("date"));
        command.envs([("FAKETIME_NO_CACHE", "1"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        // Without this, the timed waits of a JVM return at once.
        command.env("FAKETIME_FORCE_MONOTONIC_FIX", "0");
        self.set_wall_clock("+0")
    }

    /// Shifts the wall clock by an `offset` in libfaketime's format, such as `+400d`.
    pub(crate) fn set_wall_clock(&self, offset: &str) -> Result<()> {
        // Write and rename, so that libfaketime never reads a partial file.
        std::fs::write(self.path("next-date"), offset)?;
        Ok(std::fs::rename(self.path("next-date"), self.path("date"))?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}
