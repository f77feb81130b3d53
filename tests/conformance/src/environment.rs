//! Everything around the engine in a scenario: two nodes, certificates and a wall clock.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context, Result};
use leasehold_local_cluster::ca::{
    CertificateSubject, DevelopmentCa, IssuedCertificate, ValidityPeriod,
};
use leasehold_transport::{Identity, Role};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tempfile::TempDir;
use tokio::sync::watch;

use crate::cluster_state::ScriptedClusterState;
use crate::scripted_node::ScriptedNode;

pub struct ScenarioEnvironment {
    pub(crate) nodes: [ScriptedNode; 2],
    cluster_state: watch::Sender<ScriptedClusterState>,
    home: TempDir,
}

impl ScenarioEnvironment {
    /// Starts the nodes `a` and `b`, which grant everything.
    ///
    /// # Errors
    /// There is no port, or no temporary folder.
    pub fn new() -> Result<Self> {
        // With a loopback address of its own, nothing takes the port of a node while it is dead.
        static STAGES: AtomicU8 = AtomicU8::new(0);
        let [low, high, ..] = std::process::id().to_le_bytes();
        let host = [127, high | 0x80, low, STAGES.fetch_add(1, Ordering::Relaxed) % 250 + 1];
        let books = watch::Sender::default();
        let start = |name| ScriptedNode::start(name, SocketAddr::from((host, 0)), books.clone());
        Ok(Self {
            nodes: [start("a")?, start("b")?],
            cluster_state: books,
            home: tempfile::tempdir()?,
        })
    }

    /// Replaces `$a`, `$b` and `$tls` by the addresses of the nodes and by the engine's files.
    #[must_use]
    pub fn expand_variables(&self, text: &str) -> String {
        let files = ["ca.pem", "engine.pem", "engine-key.pem"]
            .map(|it| self.path(it).display().to_string());
        let [a, b] = self.nodes.each_ref().map(|node| node.address.to_string());
        text.replace("$a", &a).replace("$b", &b).replace("$tls", &files.join(" "))
    }

    pub(crate) fn statistic(&self, name: &str) -> Result<String> {
        self.cluster_state.borrow().statistic(name).context("the cluster has no such figure")
    }

    /// Gives the nodes and the engine certificates of a new authority, and trusts no other one.
    pub(crate) fn replace_certificates(&self) -> Result<()> {
        let validity = ValidityPeriod::days(1);
        let authority = DevelopmentCa::create("Conformance", validity)?;
        let issue = |role, hosts| {
            authority.issue(&CertificateSubject {
                identity: Identity::new(role, "test"),
                hosts,
                validity,
            })
        };
        let engine = issue(Role::Engine, Vec::new())?;
        for (name, text) in [
            ("ca.pem", authority.pem()),
            ("engine.pem", engine.certificate),
            ("engine-key.pem", engine.key),
        ] {
            std::fs::write(self.path(name), text)?;
        }
        for node in &self.nodes {
            node.set_tls(server_tls_config(
                &authority,
                &issue(Role::Peer, vec![node.address.ip().to_string()])?,
            )?);
        }
        Ok(())
    }

    /// Lets [`Self::set_wall_clock`] move the wall clock of this command.
    pub(crate) fn fake_wall_clock(&self, command: &mut Command) -> Result<()> {
        command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
        command.env("FAKETIME_TIMESTAMP_FILE", self.path("date"));
        command.envs([("FAKETIME_NO_CACHE", "1"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        // Without this, the timed waits of a JVM return at once.
        command.env("FAKETIME_FORCE_MONOTONIC_FIX", "0");
        self.set_wall_clock("+0")
    }

    /// `offset` is such as `+400d`.
    pub(crate) fn set_wall_clock(&self, offset: &str) -> Result<()> {
        std::fs::write(self.path("next-date"), offset)?;
        Ok(std::fs::rename(self.path("next-date"), self.path("date"))?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }
}

fn server_tls_config(
    authority: &DevelopmentCa,
    own: &IssuedCertificate,
) -> Result<Arc<ServerConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes())?)?;
    let chain = vec![CertificateDer::from_pem_slice(own.certificate.as_bytes())?];
    let mut config = ServerConfig::builder()
        .with_client_cert_verifier(WebPkiClientVerifier::builder(roots.into()).build()?)
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes())?)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config.into())
}
