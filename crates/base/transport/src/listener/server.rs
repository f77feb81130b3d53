//! The rustls server configuration for mutual TLS: which client certificates each listener accepts.
//!
//! A certificate names its holder's roles, such as `engine` (a program that needs licenses),
//! `admin`, or `peer` (another node of the cluster). [`RoleVerifier`] adds revocation and role
//! checks to webpki's verification, so a client with the wrong role fails in the handshake.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::SystemTime;

use leasehold_types::proof::ALPN_PROTOCOL;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::certificates::credentials::{Credentials, ReloadableConfig};
use crate::certificates::expiry::CaExpiries;
use crate::certificates::files::{CredentialPaths, TlsError};
use crate::certificates::identity::{certificate_expiry, has_name_constraints};
use crate::certificates::material::{OwnCertificate, TlsMaterial};
use crate::certificates::registry::{CertificateUse, ClientRegistry};
use crate::certificates::revocation::RevocationSet;
use crate::{Identity, Role, crypto_provider};

/// The kinds of listener. `Exchange` belongs to the vendor's server (the *License Node*), and the
/// others belong to a cluster node. Each kind accepts only certain roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ListenerKind {
    /// gRPC for the programs that check licenses out.
    Engines,
    /// gRPC for operators.
    Admin,
    /// gRPC for the other nodes of the cluster.
    Peers,
    /// Metrics and health probes.
    Http,
    /// The web dashboard. People sign in with a link, so a certificate gives no rights here.
    Dashboard,
    /// A License Node's listener for clusters. Clusters encrypt each message, so the connection
    /// itself may be plain text.
    Exchange,
}

/// A listener's certificates, and what it requires of a client's certificate.
#[derive(Debug)]
pub struct ServerTls {
    kind: ListenerKind,
    current: ReloadableConfig<TlsServerSettings>,
}

/// A listener's settings, made from one version of the files.
#[derive(Debug)]
pub(crate) struct TlsServerSettings {
    pub(crate) config: Arc<ServerConfig>,
    verifier: Arc<RoleVerifier>,
    ca_expiries: Arc<CaExpiries>,
}

impl ListenerKind {
    /// The name in the configuration, in logs and in metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// If a client presents a certificate, it must have one of these roles.
    fn accepted_roles(self) -> &'static [Role] {
        match self {
            // Admins may check licenses out by hand.
            ListenerKind::Engines => &[Role::Engine, Role::Admin],
            // The service checks for each request which of these roles may send it.
            ListenerKind::Admin | ListenerKind::Dashboard => {
                &[Role::Viewer, Role::Operator, Role::Admin]
            }
            ListenerKind::Peers => &[Role::Peer],
            ListenerKind::Http => &[Role::Viewer, Role::Operator, Role::Admin, Role::Peer],
            // Clusters present no certificate.
            ListenerKind::Exchange => &[],
        }
    }

    /// Whether clients must present a certificate, whatever the configuration says.
    #[must_use]
    pub fn always_requires_certificate(self) -> bool {
        match self {
            ListenerKind::Admin | ListenerKind::Peers => true,
            ListenerKind::Engines
            | ListenerKind::Http
            | ListenerKind::Dashboard
            | ListenerKind::Exchange => false,
        }
    }

    fn alpn_protocols(self) -> Vec<Vec<u8>> {
        match self {
            // rustls chooses the first of these that the client offers.
            ListenerKind::Engines => vec![ALPN_PROTOCOL.to_vec(), b"h2".to_vec()],
            ListenerKind::Admin | ListenerKind::Peers => vec![b"h2".to_vec()],
            ListenerKind::Http | ListenerKind::Dashboard | ListenerKind::Exchange => {
                vec![b"http/1.1".to_vec()]
            }
        }
    }
}

impl ServerTls {
    /// Reads the files. With `require_certificate`, clients must present a certificate even if this
    /// kind of listener does not always need one.
    ///
    /// # Errors
    /// If the files can't be used now.
    pub fn open(
        kind: ListenerKind,
        files: impl Into<CredentialPaths>,
        require_certificate: bool,
    ) -> Result<Arc<Self>, TlsError> {
        Self::from_credentials(
            kind,
            &Credentials::open(files)?,
            require_certificate,
            ClientRegistry::default(),
        )
    }

    /// Like [`ServerTls::open`], with credentials and a registry that others also use.
    ///
    /// # Errors
    /// If the files can't be used now.
    pub fn from_credentials(
        kind: ListenerKind,
        credentials: &Arc<Credentials>,
        require_certificate: bool,
        registry: ClientRegistry,
    ) -> Result<Arc<Self>, TlsError> {
        let is_certificate_required = require_certificate || kind.always_requires_certificate();
        let build = move |material: &TlsMaterial| {
            server_config(kind, is_certificate_required, material, registry.clone())
        };
        let current = credentials.register_config(kind.as_str(), build)?;
        Ok(Arc::new(Self { kind, current }))
    }

    #[must_use]
    pub fn kind(&self) -> ListenerKind {
        self.kind
    }

    #[must_use]
    pub fn credentials(&self) -> &Arc<Credentials> {
        self.current.credentials()
    }

    /// The current settings, for a server that does not use a [`Listener`](crate::Listener).
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().config)
    }

    pub(crate) fn current(&self) -> Arc<TlsServerSettings> {
        self.current.get()
    }
}

impl TlsServerSettings {
    /// Whether a client with this chain would be accepted now. A client that presented no
    /// certificate when it connected stays accepted.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return true };
        self.verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok()
    }

    /// Whether a chain comes from a CA that is still trusted, even if the chain has expired.
    pub(crate) fn trusts_issuer(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let expiries = chain.iter().filter_map(|certificate| certificate_expiry(certificate));
        let last_valid = expiries.fold(SystemTime::now(), SystemTime::min);
        let since_epoch = last_valid.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = UnixTime::since_unix_epoch(since_epoch);
        self.verifier.inner.verify_client_cert(leaf, intermediates, time).is_ok()
    }

    pub(crate) fn is_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain
            .split_first()
            .is_some_and(|(leaf, intermediates)| self.verifier.is_revoked(leaf, intermediates))
    }

    /// Records the chain of an accepted connection.
    pub(crate) fn begin_use(&self, chain: &[CertificateDer<'_>]) -> Option<CertificateUse> {
        self.verifier.registry.begin_use(chain, &self.ca_expiries)
    }

    /// Records a rejected chain, if it is genuine and has only expired or been revoked by an operator.
    pub(crate) fn record_rejected(&self, chain: &[CertificateDer<'_>]) {
        let Some(leaf) = chain.first() else { return };
        let has_expired = certificate_expiry(leaf).is_some_and(|end| end < SystemTime::now());
        if (has_expired || self.verifier.registry.is_revoked(leaf)) && self.trusts_issuer(chain) {
            drop(self.begin_use(chain));
        }
    }

    /// Whether this chain comes from a CA that may grant the admin role.
    pub(crate) fn may_be_admin(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        self.verifier.may_be_admin(leaf, intermediates)
    }
}

fn server_config(
    kind: ListenerKind,
    is_certificate_required: bool,
    material: &TlsMaterial,
    registry: ClientRegistry,
) -> Result<TlsServerSettings, TlsError> {
    let Some(own) = &material.own else {
        let error = rustls::Error::General("a listener needs a certificate".to_owned());
        return Err(material.to_tls_error("server", error));
    };
    verify_own_certificate(material, own)?;
    let verifier = Arc::new(RoleVerifier::new(kind, is_certificate_required, material, registry)?);
    let chain = own.chain.clone();
    let key = own.key.clone_key();
    let provider = crypto_provider();
    // The first random byte costs AWS-LC 0.1 s of processor time. Without this, the first handshakes
    // would block the listener's threads, on an overloaded machine until the watchdog aborts the node.
    provider
        .secure_random
        .fill(&mut [0])
        .map_err(|error| material.to_tls_error("server", error.into()))?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| material.to_tls_error("server", error))?
        .with_client_cert_verifier(verifier.clone())
        .with_single_cert(chain, key)
        .map_err(|error| material.to_tls_error("server", error))?;
    config.alpn_protocols = kind.alpn_protocols();
    // Connections live long, so resumed TLS sessions would save nothing. Without them, each
    // connection is fully verified, against the current CAs and dates.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(TlsServerSettings {
        config: Arc::new(config),
        verifier,
        ca_expiries: Arc::clone(&material.ca_expiries),
    })
}

/// Checks the node's own certificate before it is used. Otherwise only the clients would notice a
/// wrong CA or a wrong key usage.
fn verify_own_certificate(material: &TlsMaterial, own: &OwnCertificate) -> Result<(), TlsError> {
    let (leaf, intermediates) = own.leaf_and_intermediates();
    let algorithms = crypto_provider().signature_verification_algorithms;
    ParsedCertificate::try_from(leaf)
        .and_then(|parsed| {
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &material.server_roots,
                intermediates,
                UnixTime::now(),
                algorithms.all,
            )
        })
        .map_err(|error| material.to_tls_error("server", error))
}

tokio::task_local! {
    /// Why the verifier rejected the client's role. The verifier leaves the reason here for the
    /// task that does the handshake, because rustls's error contains only the alert for the client.
    pub(crate) static ROLE_REJECTION: RefCell<Option<String>>;
    /// The chain that a client has presented. After a failed handshake, rustls does not return it.
    pub(crate) static PRESENTED_CHAIN: RefCell<Vec<CertificateDer<'static>>>;
}

/// Verifies a client's certificate with webpki, and then checks revocation and its role.
#[derive(Debug)]
struct RoleVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    /// Trusts only the CAs that may grant the admin role. `None` if all may.
    admin_verifier: Option<Arc<dyn ClientCertVerifier>>,
    revoked: Arc<RevocationSet>,
    registry: ClientRegistry,
    kind: ListenerKind,
}

impl RoleVerifier {
    fn new(
        kind: ListenerKind,
        is_certificate_required: bool,
        material: &TlsMaterial,
        registry: ClientRegistry,
    ) -> Result<Self, TlsError> {
        let build_verifier = |roots: RootCertStore| {
            let builder =
                WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider());
            let builder =
                if is_certificate_required { builder } else { builder.allow_unauthenticated() };
            builder.build().map_err(|error| material.invalid_ca_error(&error))
        };
        let inner = build_verifier(material.roots.clone())?;
        let admin_verifier = match kind {
            ListenerKind::Admin | ListenerKind::Engines | ListenerKind::Dashboard => {
                material.admin_roots().map(build_verifier).transpose()?
            }
            ListenerKind::Peers | ListenerKind::Http | ListenerKind::Exchange => None,
        };
        Ok(Self { inner, admin_verifier, revoked: Arc::clone(&material.revoked), registry, kind })
    }

    /// Whether a client's certificate comes from a CA that may grant the admin role.
    fn may_be_admin(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let Some(verifier) = &self.admin_verifier else { return true };
        verifier.verify_client_cert(end_entity, intermediates, UnixTime::now()).is_ok()
    }

    fn is_revoked(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let chain: Vec<_> = intermediates.iter().chain([end_entity]).collect();
        self.registry.is_revoked(end_entity) || self.revoked.is_any_revoked(&chain)
    }

    fn check_role(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let identity = Identity::from_certificate(certificate)
            .map_err(|_| rustls::Error::InvalidCertificate(CertificateError::BadEncoding))?;
        if identity.has_any_role(self.kind.accepted_roles()) {
            return Ok(());
        }
        let accepted: Vec<&str> =
            self.kind.accepted_roles().iter().map(|role| role.as_str()).collect();
        // The reason is logged, and the names of engines must not appear in logs.
        let is_engine = identity.has_any_role(&[Role::Engine]);
        let name = if is_engine { None } else { identity.name.clone() };
        let identity = Identity { name, ..identity };
        Err(reject_role(&format!("{identity} does not have the role {}", accepted.join(" or "))))
    }
}

/// Leaves the reason for the task that does the handshake, and returns the error for the client.
fn reject_role(reason: &str) -> rustls::Error {
    // An error means that there is no handshake: `TlsServerSettings::trusts` checks an open
    // connection. Then nothing needs the reason.
    let _ = ROLE_REJECTION.try_with(|cell| cell.replace(Some(reason.to_owned())));
    CertificateError::ApplicationVerificationFailure.into()
}

impl ClientCertVerifier for RoleVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain =
            std::iter::once(end_entity).chain(intermediates).map(|der| der.clone().into_owned());
        // An error means that there is no handshake, as in `reject_role`.
        let _ = PRESENTED_CHAIN.try_with(|cell| cell.replace(chain.collect()));
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        if self.is_revoked(end_entity, intermediates) {
            return Err(CertificateError::Revoked.into());
        }
        // Name constraints limit host names, but not the URIs that grant roles. So a CA that is
        // meant for a few hosts could otherwise grant any role.
        if intermediates.iter().any(|intermediate| has_name_constraints(intermediate)) {
            return Err(reject_role(
                "an authority that may issue certificates only for some names can't grant a role",
            ));
        }
        if self.kind == ListenerKind::Admin && !self.may_be_admin(end_entity, intermediates) {
            return Err(reject_role(
                "its authority may issue certificates only for some names, so it can't make administrators",
            ));
        }
        self.check_role(end_entity)?;
        Ok(verified)
    }

    fn offer_client_auth(&self) -> bool {
        // A certificate gives no rights on pages. If asked, a browser would offer its ordinary
        // company certificate, which has no role, and the handshake would fail.
        self.kind != ListenerKind::Dashboard || self.inner.client_auth_mandatory()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
