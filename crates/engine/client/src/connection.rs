//! A thin gRPC client for the licensing API of one node.
//!
//! Each method sends one RPC with a deadline, and never retries. Retries and failover are decided
//! in [`crate::state_machine`]. The client of an engine (a program that needs licenses) sends its RPCs
//! through a [`Connection`]. So do tools that check out, renew and check in by hand.

use std::error::Error;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_transport::{
    CertificateRejection, Connector, ConnectorError, Credentials, LastCertificateRejection,
    is_connection_limit_error, redacted, was_never_connected,
};
use leasehold_types::names::ClusterId;
use leasehold_types::proof::VendorKeys;
use leasehold_wire::v1::failures_client::FailuresClient;
use leasehold_wire::v1::licensing_client::LicensingClient;
use leasehold_wire::v1::start_check_client::StartCheckClient;
use leasehold_wire::{CLUSTER_HEADER, v1};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::cluster_pin::ClusterPin;
use crate::config::{ClientConfig, Deadlines, Endpoint, InvalidConfig, TlsSources, split_address};
use crate::state_machine::{FailureReport, ReportAnswer};
use crate::trust::{NodeTrust, limit_grant, limit_renewal};

/// A request that failed, so that none of its items has an answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct CallError {
    /// `host:port` of the node.
    pub address: String,
    /// The gRPC status. The API's description lists the codes that may be retried.
    pub code: Code,
    /// The node certainly did nothing: the connection could not be opened, or the node rejected the
    /// request because it is overloaded.
    pub was_not_done: bool,
    pub detail: String,
}

const REFUSED_CERTIFICATE: &str = "the node refuses this engine's certificate";
const EXPECTS_TLS: &str = "the node seems to expect TLS, but this client uses plain text: give it \
                           the certificate of the cluster's CA (`ca`)";
const WRONG_PORT: &str = "is this the operators' port? The engines' is 7400 by default";

impl CallError {
    /// Whether the text names a setting of this client as the cause, so that other advice would mislead.
    #[doc(hidden)]
    #[must_use]
    pub fn names_wrong_setting(&self) -> bool {
        [REFUSED_CERTIFICATE, EXPECTS_TLS, WRONG_PORT].iter().any(|text| self.detail.contains(text))
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The text of a failed proof begins with the address.
        if !self.detail.starts_with(&self.address) {
            write!(f, "{}: ", self.address)?;
        }
        f.write_str(&self.detail)
    }
}

/// A connection to one node. It opens with the first request, and again after it was lost.
#[derive(Clone, Debug)]
pub struct Connection {
    address: String,
    /// The timeout for one RPC.
    call_ms: u64,
    client: LicensingClient<Channel>,
    health: HealthClient<Channel>,
    /// For rare requests. Behind a pointer, so that a clone of the connection stays cheap.
    channel: Arc<Channel>,
    /// Why the node rejected this engine's certificate on the newest connection, if it did.
    last_rejection: LastCertificateRejection,
    tls_port: Arc<TlsPortDetector>,
    /// `None` if the client has no vendor keys.
    trust: Option<Arc<NodeTrust>>,
    connector: Connector,
    sender: SenderInfo,
    cluster: Arc<ClusterPin>,
}

/// Creates connections to nodes, all with the same settings.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    connector: Connector,
    requires_proof: bool,
    pub(crate) deadlines: Deadlines,
    sender: SenderInfo,
    pub(crate) cluster: Arc<ClusterPin>,
}

/// Identifies the engine in the requests that it sends.
#[derive(Clone, Debug)]
struct SenderInfo {
    /// A random id, made when the client starts.
    engine_instance: Vec<u8>,
    sdk_version: String,
    /// The site where the engine runs. May be empty.
    site: String,
    engine_version: SharedEngineVersion,
}

/// The version of the engine, which a client shares with all its connections.
pub(crate) type SharedEngineVersion = Arc<OnceLock<String>>;

/// Recognizes a TLS port by how plain-text requests fail.
#[derive(Debug, Default)]
struct TlsPortDetector {
    has_seen_alert: AtomicBool,
}

/// The name under which a node's health service reports whether it grants new checkouts.
const CHECKOUT_HEALTH_SERVICE: &str = "leasehold.v1.Licensing/Checkout";
/// How long a node's DNS addresses are cached. At this rate, a thousand engines send their name
/// server 17 queries per second for each node.
const ADDRESSES_MAX_AGE: Duration = Duration::from_mins(1);
/// How often a connection is pinged, even if it is idle, so that a dead one is found before it is
/// needed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection is dead if a ping gets no answer within this time.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(1);

impl Connection {
    /// Prepares a connection to each node, in the configured order. Nothing is sent yet.
    ///
    /// # Errors
    /// If a setting is wrong or a TLS file can't be used.
    pub fn to_all(config: &ClientConfig) -> Result<Vec<Self>, InvalidConfig> {
        config.validate()?;
        let dialer = Dialer::new(config, config.security.tls_sources(), None)?;
        config.endpoints.iter().map(|endpoint| dialer.dial(&endpoint.address)).collect()
    }

    /// `host:port` of the node.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn trust(&self) -> Option<&NodeTrust> {
        self.trust.as_deref()
    }

    /// Waits until the resolver has answered for the node's host name, or has given up. A tool that
    /// sends only one request calls this first, because a slow DNS lookup could otherwise use up
    /// the request's timeout.
    pub async fn wait_for_resolver(&self) {
        // If the lookup fails, the next request returns the error.
        let _ = self.connector.resolver().look_up(&self.address).await;
    }

    /// Resolves the node's host name in the background, if its cached addresses are stale or
    /// missing.
    pub(crate) fn refresh_addresses(&self) {
        let resolver = self.connector.resolver();
        let is_unknown = resolver.cached_addresses(&self.address).is_empty();
        let max_age = if is_unknown { Duration::ZERO } else { ADDRESSES_MAX_AGE };
        resolver.refresh(&self.address, max_age);
    }

    /// Checks out. The deadline is `call_ms` plus the longest wait among the items.
    ///
    /// # Errors
    /// If the request failed. The node may have granted the items, unless
    /// [`CallError::was_not_done`] is set.
    pub async fn checkout(
        &self,
        items: Vec<v1::CheckoutItem>,
    ) -> Result<Vec<v1::CheckoutAnswer>, CallError> {
        let wait_ms = items.iter().map(|item| item.wait_ms).max().unwrap_or(0);
        self.checkout_with_deadline(items, self.call_ms.saturating_add(wait_ms)).await
    }

    pub(crate) async fn checkout_with_deadline(
        &self,
        items: Vec<v1::CheckoutItem>,
        timeout_ms: u64,
    ) -> Result<Vec<v1::CheckoutAnswer>, CallError> {
        self.cluster.wait_for_first_address().await;
        let SenderInfo { engine_instance, sdk_version, site, engine_version } = self.sender.clone();
        let engine_version = engine_version.get().cloned().unwrap_or_default();
        let engine_instance = engine_instance.into();
        let request =
            v1::CheckoutRequest { items, engine_instance, sdk_version, site, engine_version };
        let mut client = self.client.clone();
        let response_future = client.checkout(self.request(request, timeout_ms));
        let mut answers = self.await_response(timeout_ms, response_future).await?.answers;
        if self.trust.is_some() {
            answers.iter_mut().for_each(limit_grant);
        }
        Ok(answers)
    }

    /// Renews checkouts. If another node granted a checkout, this node tries to take it over.
    ///
    /// # Errors
    /// Like [`Connection::checkout`]. The checkouts then stay valid until their old deadlines.
    pub async fn renew(
        &self,
        items: Vec<v1::RenewItem>,
    ) -> Result<Vec<v1::RenewAnswer>, CallError> {
        let SenderInfo { engine_instance, sdk_version, site, engine_version } = self.sender.clone();
        let engine_version = engine_version.get().cloned().unwrap_or_default();
        let engine_instance = engine_instance.into();
        let request =
            v1::RenewRequest { items, engine_instance, sdk_version, site, engine_version };
        let mut client = self.client.clone();
        let response_future = client.renew(self.request(request, self.call_ms));
        let mut answers = self.await_response(self.call_ms, response_future).await?.answers;
        if self.trust.is_some() {
            answers.iter_mut().for_each(limit_renewal);
        }
        Ok(answers)
    }

    /// Checks in.
    ///
    /// # Errors
    /// Like [`Connection::checkout`]. A check-in is idempotent, so it is safe to retry.
    pub async fn checkin(
        &self,
        items: Vec<v1::CheckinItem>,
    ) -> Result<Vec<v1::CheckinAnswer>, CallError> {
        let SenderInfo { engine_instance, sdk_version, .. } = self.sender.clone();
        let engine_instance = engine_instance.into();
        let request = v1::CheckinRequest { items, engine_instance, sdk_version };
        let mut client = self.client.clone();
        let response_future = client.checkin(self.request(request, self.call_ms));
        Ok(self.await_response(self.call_ms, response_future).await?.answers)
    }

    /// Sends a report to the `cluster` with this id, or else to the one in use. If that fails, the node may have
    /// counted it. `request.engine_instance` may be empty for this client's own.
    pub(crate) async fn report(
        &self,
        mut request: v1::ReportRequest,
        cluster: Option<ClusterId>,
    ) -> Result<ReportAnswer, CallError> {
        if request.engine_instance.is_empty() {
            request.engine_instance = self.sender.engine_instance.clone().into();
        }
        let mut request = self.request(request, self.call_ms);
        if let Some(id) = cluster.and_then(|id| id.to_string().parse().ok()) {
            request.metadata_mut().insert(CLUSTER_HEADER, id);
        }
        match self.await_response(self.call_ms, self.client.clone().report(request)).await {
            Ok(response) => Ok(ReportAnswer::Counted(response)),
            // A retry can't repair an invalid report, so the error is an answer.
            Err(CallError { code: Code::InvalidArgument, detail, .. }) => {
                Ok(ReportAnswer::Refused { detail })
            }
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn report_failures(&self, report: &FailureReport) -> Result<(), CallError> {
        let request = v1::ReportFailuresRequest {
            failures: report.failures.clone(),
            engine_instance: self.sender.engine_instance.clone().into(),
            sdk_version: self.sender.sdk_version.clone(),
            has_omissions: report.has_omissions,
        };
        let mut client = FailuresClient::new(Channel::clone(&self.channel));
        let response_future = client.report_failures(self.request(request, self.call_ms));
        self.await_response(self.call_ms, response_future).await.map(drop)
    }

    pub(crate) async fn check_cluster(
        &self,
        engine_build_date: String,
    ) -> Result<v1::CheckClusterResponse, CallError> {
        self.cluster.wait_for_first_address().await;
        let request = v1::CheckClusterRequest { engine_build_date };
        let mut client = StartCheckClient::new(Channel::clone(&self.channel));
        let response_future = client.check_cluster(self.request(request, self.call_ms));
        self.await_response(self.call_ms, response_future).await
    }

    /// Returns the nodes that serve engines, as far as this node knows them.
    ///
    /// # Errors
    /// If the node did not answer or rejected the request.
    pub async fn list_nodes(&self) -> Result<Vec<v1::EngineNode>, CallError> {
        let list = self.request_list().await?;
        self.cluster.wait_for_first_address().await;
        self.cluster.on_cluster_seen(&self.address, &list.cluster_id, list.clock_ms);
        let is_own =
            list.cluster_id.is_empty() || self.cluster.id().is_none_or(|id| id == list.cluster_id);
        Ok(if is_own { list.nodes } else { Vec::new() })
    }

    /// Tells the client which cluster this node belongs to.
    pub(crate) async fn learn_cluster(&self) {
        if let Ok(list) = self.request_list().await {
            self.cluster.on_cluster_seen(&self.address, &list.cluster_id, list.clock_ms);
        }
    }

    async fn request_list(&self) -> Result<v1::ListNodesResponse, CallError> {
        let mut client = self.client.clone();
        let response_future =
            client.list_nodes(self.request(v1::ListNodesRequest {}, self.call_ms));
        self.await_response(self.call_ms, response_future).await
    }

    /// Asks the node's gRPC health service whether the node grants new checkouts.
    pub(crate) async fn is_serving(&self, timeout_ms: u64) -> Result<bool, CallError> {
        let request = HealthCheckRequest { service: CHECKOUT_HEALTH_SERVICE.to_owned() };
        let mut health = self.health.clone();
        let response_future = health.check(self.request(request, timeout_ms));
        let answer = self.await_response(timeout_ms, response_future).await?;
        Ok(answer.status() == ServingStatus::Serving)
    }

    fn request<Message>(&self, message: Message, timeout_ms: u64) -> Request<Message> {
        let mut request = Request::new(message);
        request.set_timeout(Duration::from_millis(timeout_ms));
        if let Some(id) = self.cluster.id() {
            request.metadata_mut().insert(CLUSTER_HEADER, id);
        }
        request
    }

    fn describe_failure(&self, status: &Status) -> String {
        if let Some(error @ ConnectorError::Proof { .. }) = connector_error(status) {
            return error.to_string();
        }
        match self.last_rejection.reason_for(status) {
            Some(rejection @ CertificateRejection::WrongRole) => {
                return format!("{REFUSED_CERTIFICATE}: {rejection}: {WRONG_PORT}");
            }
            Some(rejection) => return format!("{REFUSED_CERTIFICATE}: {rejection}"),
            None => {}
        }
        if status.code() == Code::Unimplemented {
            return format!("it does not serve engines: {WRONG_PORT}");
        }
        let detail = describe_status(status);
        if !self.connector.is_encrypted() && self.tls_port.explains(status, &detail) {
            return EXPECTS_TLS.to_owned();
        }
        detail
    }

    /// Waits for the answer for at most `timeout_ms`. The node gets the same timeout with the
    /// request, but a node that hangs does not enforce it.
    async fn await_response<Answer>(
        &self,
        timeout_ms: u64,
        response_future: impl Future<Output = Result<Response<Answer>, Status>>,
    ) -> Result<Answer, CallError> {
        let result = tokio::time::timeout(Duration::from_millis(timeout_ms), response_future).await;
        if let (Some(trust), Ok(result)) = (&self.trust, &result) {
            match result {
                Ok(_) => trust.on_answer(),
                Err(status) => trust.on_error(status),
            }
        }
        match result {
            Ok(Ok(response)) => {
                self.tls_port.reset();
                self.cluster.on_answer();
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                let other_cluster =
                    status.metadata().get(CLUSTER_HEADER).and_then(|id| id.to_str().ok());
                self.cluster.on_cluster_seen(&self.address, other_cluster.unwrap_or_default(), 0);
                Err(CallError {
                    address: self.address.clone(),
                    code: status.code(),
                    was_not_done: other_cluster.is_some() || was_not_executed(&status),
                    detail: self.describe_failure(&status),
                })
            }
            Err(_) => Err(CallError {
                address: self.address.clone(),
                code: Code::DeadlineExceeded,
                was_not_done: false,
                detail: format!("no answer in {timeout_ms} ms"),
            }),
        }
    }
}

impl TlsPortDetector {
    /// A TLS port answers plain text with an alert, which HTTP/2 reads as a far too large frame.
    /// If the alert arrives before the request is sent, the request sees only a closed connection.
    /// So an earlier alert counts until the port answers or can't be reached.
    fn explains(&self, status: &Status, detail: &str) -> bool {
        let symptoms = ["frame with invalid size", "FRAME_SIZE_ERROR"];
        if symptoms.iter().any(|symptom| detail.contains(symptom)) {
            self.has_seen_alert.store(true, Ordering::Relaxed);
        } else if status.source().is_none() || was_never_connected(status) {
            self.reset();
        }
        self.has_seen_alert.load(Ordering::Relaxed)
    }

    fn reset(&self) {
        self.has_seen_alert.store(false, Ordering::Relaxed);
    }
}

impl Dialer {
    pub(crate) fn new(
        config: &ClientConfig,
        tls: Option<TlsSources>,
        vendor_keys: Option<VendorKeys>,
    ) -> Result<Self, InvalidConfig> {
        let sender = SenderInfo {
            engine_instance: random_bytes::<16>()?.to_vec(),
            sdk_version: env!("CARGO_PKG_VERSION").to_owned(),
            site: config.site.clone(),
            engine_version: Arc::default(),
        };
        let requires_proof = vendor_keys.is_some();
        let connector = build_connector(tls, vendor_keys)?;
        let first_address = config.endpoints.first().map_or("", Endpoint::host_and_port);
        let cluster = Arc::new(ClusterPin::new(config.cluster(), first_address));
        Ok(Self { connector, requires_proof, deadlines: config.deadlines, sender, cluster })
    }

    pub(crate) fn engine_version(&self) -> SharedEngineVersion {
        Arc::clone(&self.sender.engine_version)
    }

    pub(crate) fn engine_instance(&self) -> &[u8] {
        &self.sender.engine_instance
    }

    pub(crate) fn credentials(&self) -> Option<&Arc<Credentials>> {
        self.connector.credentials()
    }

    /// Prepares a connection. Nothing is sent yet.
    pub(crate) fn dial(&self, address: &str) -> Result<Connection, InvalidConfig> {
        let (address, _) = split_address(address);
        // The scheme is `http` even with TLS, because the connector encrypts, and not tonic.
        let transport = Channel::from_shared(format!("http://{address}"))
            .map_err(|_| InvalidConfig::Address { address: address.to_owned() })?
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let connect_timeout = Duration::from_millis(self.deadlines.connect_ms);
        let (connector, last_rejection) =
            self.connector.clone().with_timeout(connect_timeout).watched();
        let channel = transport.connect_with_connector_lazy(connector);
        Ok(Connection {
            address: address.to_owned(),
            call_ms: self.deadlines.call_ms,
            client: LicensingClient::new(channel.clone()),
            channel: Arc::new(channel.clone()),
            health: HealthClient::new(channel),
            last_rejection,
            tls_port: Arc::default(),
            trust: self.requires_proof.then(Arc::default),
            connector: self.connector.clone(),
            sender: self.sender.clone(),
            cluster: Arc::clone(&self.cluster),
        })
    }
}

/// Callers pass `vendor_keys` only together with `tls`.
fn build_connector(
    tls: Option<TlsSources>,
    vendor_keys: Option<VendorKeys>,
) -> Result<Connector, InvalidConfig> {
    let Some(TlsSources { ca, identity, server_name }) = tls else {
        return Ok(Connector::plain_text());
    };
    let metrics_label = "engine";
    let credentials = Credentials::from_sources(ca, identity)?;
    let connector = match vendor_keys {
        Some(keys) => Connector::requiring_proof(metrics_label, &credentials, keys)?,
        None => Connector::from_credentials(metrics_label, &credentials)?,
    };
    let Some(name) = server_name else { return Ok(connector) };
    connector.with_server_name(&name).map_err(|_| {
        // The name follows the key in the arguments of some SDKs, so it may be the key.
        let name = redacted(name.as_ref()).display().to_string();
        InvalidConfig::ServerName { name }
    })
}

/// Returns a new id for a checkout request: 16 random bytes.
///
/// # Errors
/// If the operating system gives no random bytes.
pub fn new_request_id() -> Result<[u8; 16], InvalidConfig> {
    random_bytes()
}

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], InvalidConfig> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| InvalidConfig::Random(error.to_string()))?;
    Ok(bytes)
}

/// Whether `status` proves that the node did not execute the request.
fn was_not_executed(status: &Status) -> bool {
    was_never_connected(status) || is_connection_limit_error(status) || is_overload(status)
}

/// Whether the node rejected the request because it is overloaded. An aborted HTTP/2 connection has
/// the same status code, and the node may then have executed the request. Only the status of an
/// aborted connection has a source error, which tells the two apart.
fn is_overload(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && causes(status).next().is_none()
}

/// Formats `status` with its chain of source errors, because a bare message such as "transport
/// error" does not help.
fn describe_status(status: &Status) -> String {
    let mut text = format!("{:?}: {}", status.code(), status.message());
    for cause in causes(status) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// Why no connection was made for a request, if that is how it failed.
pub(crate) fn connector_error(status: &Status) -> Option<&ConnectorError> {
    causes(status).find_map(|cause| cause.downcast_ref())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |cause| (*cause).source())
}

#[cfg(test)]
mod tests {
    use leasehold_transport::NO_FREE_CONNECTIONS;

    use super::*;

    #[test]
    fn a_tls_alert_explains_closed_connections_until_the_port_answers() {
        let detector = TlsPortDetector::default();
        let explains = |text: &str| detector.explains(&Status::from_error(text.into()), text);
        assert!(!explains("connection closed"));
        assert!(explains("frame with invalid size"));
        assert!(explains("connection closed"));
        assert!(!detector.explains(&Status::unavailable("no lease"), "no lease"));
        assert!(!explains("connection closed"));
    }

    #[test]
    fn a_request_that_hit_the_connection_limit_or_an_overloaded_node_was_not_executed() {
        assert!(was_not_executed(&Status::unavailable(NO_FREE_CONNECTIONS)));
        assert!(was_not_executed(&Status::resource_exhausted("too many requests in progress")));
        assert!(!was_not_executed(&Status::unavailable("the desk has stopped")));
    }
}
