//! Clients for the nodes of a test [`Cluster`]: gRPC clients for the admin port and the engine
//! port, and SDK configurations for engines (the programs that check out licenses).
//!
//! They authenticate with the development certificates that [`Cluster::prepare`] has generated.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use leasehold_client::{ClientConfig, Deadlines, Endpoint, Security};
use leasehold_local_cluster::ca::{CertificateAuthority, engine_security};
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use leasehold_wire::v1::cloud_client::CloudClient;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tonic::codegen::Bytes;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint as Address, Identity};

use crate::cluster::{Cluster, DEFAULT_TIMEOUT};
use crate::wait::wait_until;

/// How long [`Cluster::draw_units`] retries. It covers a node lease plus a checkout TTL plus 2 s
/// with short timings, or an election with any timings.
const DRAW_TIMEOUT: Duration = Duration::from_secs(20);

impl Cluster {
    /// Connects to the admin port of node `id`. The node may have just been started.
    ///
    /// # Panics
    /// If the node does not accept the connection soon.
    pub async fn admin_client(&mut self, id: u64) -> AdminClient<Channel> {
        AdminClient::new(self.admin_channel(id).await)
    }

    /// Like [`Cluster::admin_client`], for any service of the admin port.
    pub async fn admin_channel(&mut self, id: u64) -> Channel {
        let address = self.layout(id).ports.admin.to_string();
        let tls = self.client_tls("admin");
        connect(&address, Some(tls)).await
    }

    /// Like [`Cluster::admin_client`], for requests about the connection to the vendor.
    ///
    /// # Panics
    /// If the node does not accept the connection soon.
    pub async fn cloud_client(&mut self, id: u64) -> CloudClient<Channel> {
        CloudClient::new(self.admin_channel(id).await)
    }

    /// Like [`Cluster::admin_client`], but it connects with the first request.
    ///
    /// # Panics
    /// If the certificates can't be used.
    pub fn lazy_admin_client(&mut self, id: u64) -> AdminClient<Channel> {
        let address = self.layout(id).ports.admin;
        let endpoint = Address::from_shared(format!("https://{address}")).expect("an address");
        let endpoint = endpoint.tls_config(self.client_tls("admin")).expect("good certificates");
        AdminClient::new(endpoint.timeout(Duration::from_secs(5)).connect_lazy())
    }

    /// Connects to the engine port of node `id`, without the SDK.
    ///
    /// # Panics
    /// If the node does not accept the connection soon.
    pub async fn licensing_client(&mut self, id: u64) -> LicensingClient<Channel> {
        let address = self.layout(id).ports.engines.to_string();
        let tls = (!self.settings.has_plain_engines).then(|| self.client_tls("engine"));
        LicensingClient::new(connect(&address, tls).await)
    }

    /// Checks units out at node `id`, and in again. Returns how long the checkout took, including
    /// retries. If the node has too few free units, it has to draw more from the leader, so a large
    /// checkout also tests that path.
    ///
    /// # Panics
    /// If the node does not grant the units soon.
    pub async fn draw_units(&mut self, id: u64, feature: &str, units: u64) -> Duration {
        let mut engine = self.licensing_client(id).await;
        let started_at = Instant::now();
        let ask = async || request_units(&mut engine, feature, units).await;
        let receipt = wait_until("a draw", DRAW_TIMEOUT, ask).await;
        let elapsed = started_at.elapsed();
        let item = v1::CheckinItem { receipt, ..v1::CheckinItem::default() };
        let request = v1::CheckinRequest { items: vec![item], ..v1::CheckinRequest::default() };
        engine.checkin(request).await.expect("an acknowledgement");
        elapsed
    }

    /// Whether node `id` grants a unit at the first attempt.
    pub async fn grants_at_once(&mut self, id: u64, feature: &str) -> bool {
        request_units(&mut self.licensing_client(id).await, feature, 1).await.is_some()
    }

    /// The configuration of an engine in `site` that knows these nodes. The engine prefers the
    /// nodes of its own site.
    pub fn engine_config(&mut self, ids: &[u64], site: &str) -> ClientConfig {
        let endpoint = |id: &u64| {
            let layout = self.layout(*id);
            Endpoint {
                address: self.advertised_address(*id, layout.ports.engines),
                site: layout.site,
            }
        };
        let endpoints = ids.iter().map(endpoint).collect();
        let security = if self.settings.has_plain_engines {
            Security::Plain
        } else {
            engine_security(&self.path("certs"))
        };
        ClientConfig {
            endpoints,
            // No discovery: the test decides which nodes its engines know.
            learns_nodes: false,
            site: site.to_owned(),
            security,
            deadlines: Deadlines::default(),
        }
    }

    /// Adds `ca` to the CAs that the nodes trust. A test that issues certificates needs a CA of its
    /// own, because the key of the development CA is not stored.
    ///
    /// # Panics
    /// If the file of the development CA is missing.
    pub fn trust_ca(&self, ca: &CertificateAuthority) {
        let path = self.path("certs").join("ca.pem");
        let trusted_pem = std::fs::read_to_string(&path).expect("a development authority");
        std::fs::write(path, trusted_pem + &ca.pem()).expect("a file in a temporary directory");
    }

    /// The command-line options `--ca`, `--cert` and `--key`, each with its file, for the
    /// development certificate `name`.
    #[must_use]
    pub fn certificate_options(&self, name: &str) -> [OsString; 6] {
        let path_of = |file_name: &str| self.path("certs").join(file_name).into_os_string();
        let ca = path_of("ca.pem");
        let certificate = path_of(&format!("{name}.pem"));
        let key = path_of(&format!("{name}-key.pem"));
        ["--ca".into(), ca, "--cert".into(), certificate, "--key".into(), key]
    }

    /// The TLS settings of a client that presents the development certificate `name`.
    ///
    /// # Panics
    /// If there is no such certificate.
    #[must_use]
    pub fn client_tls(&self, name: &str) -> ClientTlsConfig {
        let read = |file: String| {
            let path = self.path("certs").join(file);
            std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
        };
        let identity =
            Identity::from_pem(read(format!("{name}.pem")), read(format!("{name}-key.pem")));
        ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.pem".to_owned())))
            .identity(identity)
    }
}

/// Connects as soon as a node listens at the address.
async fn connect(address: &str, tls: Option<ClientTlsConfig>) -> Channel {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut endpoint = Address::from_shared(format!("{scheme}://{address}")).expect("an address");
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls).expect("good certificates");
    }
    // The longest requests wait for an election and a commit.
    let endpoint = endpoint.timeout(Duration::from_secs(20));
    wait_until(&format!("a connection to {address}"), DEFAULT_TIMEOUT, async || {
        endpoint.connect().await.ok()
    })
    .await
}

/// Sends one checkout, and returns its receipt if it is granted.
pub async fn request_units(
    engine: &mut LicensingClient<Channel>,
    feature: &str,
    units: u64,
) -> Option<Bytes> {
    let item = v1::CheckoutItem {
        request_id: leasehold_client::new_request_id().ok()?.to_vec().into(),
        lines: vec![v1::CheckoutLine { feature: feature.to_owned(), units }],
        ..v1::CheckoutItem::default()
    };
    let request = v1::CheckoutRequest { items: vec![item], ..v1::CheckoutRequest::default() };
    let answers = engine.checkout(request).await.ok()?.into_inner().answers;
    match answers.into_iter().next()?.answer? {
        v1::checkout_answer::Answer::Granted(granted) => Some(granted.receipt),
        v1::checkout_answer::Answer::Denied(_) => None,
    }
}
