//! Supervises the nodes of a local test cluster as child processes: it starts, kills and stops
//! them. Their certificates, configuration, data and logs are in one temporary directory.
//!
//! Invariant: a child process never outlives its [`ClusterProcesses`], and ends before the
//! directory is deleted. Dropping it kills the nodes, whereas [`ClusterProcesses::stop`] stops them
//! cleanly and waits for them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use tempfile::TempDir;

use crate::ca::{DevelopmentCertificates, write_development_certificates};
use crate::layout::NodeLayout;
use crate::process::{NodeProcess, STOP_TIMEOUT};

/// The processes of nodes that form one cluster, or will form one.
#[derive(Debug)]
pub struct ClusterProcesses {
    // Declared before `directory`, so that the processes end before their files are deleted.
    /// By node id. A process that exits by itself stays here until it is discarded.
    running: BTreeMap<u64, NodeProcess>,
    directory: TempDir,
}

/// How much of its log is shown when a node has ended unexpectedly.
const LOG_LINES_SHOWN: usize = 5;

impl ClusterProcesses {
    /// Makes the directory, whose name begins with `prefix`. Starts no node.
    ///
    /// # Errors
    /// If the directory can't be made.
    pub fn new(prefix: &str) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix(prefix).tempdir();
        let directory = directory.context("no temporary directory can be made")?;
        Ok(Self { running: BTreeMap::new(), directory })
    }

    /// Like [`Self::new`], with certificates in the directory.
    ///
    /// # Errors
    /// If the files can't be written.
    pub fn prepare(prefix: &str, certificates: &DevelopmentCertificates) -> anyhow::Result<Self> {
        let cluster = Self::new(prefix)?;
        write_development_certificates(&cluster.certificates_dir(), certificates)?;
        Ok(cluster)
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// The directory of `ca.pem`, `admin.pem`, `engine.pem` and the nodes' certificates, with their
    /// keys.
    #[must_use]
    pub fn certificates_dir(&self) -> PathBuf {
        self.path().join("certs")
    }

    /// Starts a node's process, for the first time or again. See
    /// [`serve_command`](crate::process::serve_command) for the command.
    ///
    /// # Errors
    /// If the program can't be run.
    pub fn start(&mut self, layout: &NodeLayout, command: &mut Command) -> anyhow::Result<()> {
        let process = NodeProcess::spawn(command, &layout.log_path())?;
        self.running.insert(layout.id, process);
        Ok(())
    }

    /// Returns the process of a started node, even if it has exited by itself. Returns `None` once
    /// the node was killed, stopped or removed with [`ClusterProcesses::discard`].
    pub fn process(&mut self, id: u64) -> Option<&mut NodeProcess> {
        self.running.get_mut(&id)
    }

    /// Like [`ClusterProcesses::process`], but returns the process id.
    #[must_use]
    pub fn process_id(&self, id: u64) -> Option<u32> {
        self.running.get(&id).map(NodeProcess::id)
    }

    /// Returns the ids of the nodes for which [`ClusterProcesses::process`] returns a process.
    #[must_use]
    pub fn started_nodes(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Discards the process of a node. If the process is still running, it is killed.
    pub fn discard(&mut self, id: u64) {
        self.running.remove(&id);
    }

    /// Kills a node with SIGKILL. This is like a power failure of its machine, except that the disk
    /// loses nothing.
    ///
    /// # Errors
    /// If there is no process to kill.
    pub fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        let mut process =
            self.running.remove(&id).with_context(|| format!("node {id} does not run"))?;
        process.kill_9();
        Ok(())
    }

    /// Checks that a node's process is running.
    ///
    /// # Errors
    /// If the process has ended unexpectedly. The error holds the end of its log.
    pub fn ensure_running(&mut self, layout: &NodeLayout) -> anyhow::Result<()> {
        let name = &layout.name;
        let Some(process) = self.running.get_mut(&layout.id) else { bail!("{name} does not run") };
        let Some(status) = process.exit_status() else { return Ok(()) };
        self.discard(layout.id);
        let log = std::fs::read_to_string(layout.log_path()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let log_tail = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
        bail!("{name} has ended by itself ({status}); its log ends with:\n{log_tail}")
    }

    /// Stops every node cleanly, and kills those that don't end in time.
    pub async fn stop(&mut self) {
        let mut running = std::mem::take(&mut self.running);
        running.retain(|_, process| process.is_running());
        running.values().for_each(NodeProcess::terminate);
        // A process that is still running after this is killed when `running` is dropped.
        for process in running.values_mut() {
            process.wait_for_exit(STOP_TIMEOUT).await;
        }
    }

    /// Keeps the directory from being deleted, so that its logs and data can be examined.
    pub fn keep_directory(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.directory.path()
    }
}
