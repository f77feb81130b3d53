//! The command line's gRPC client for a node's admin API. All operator commands use it.
//!
//! [`AdminOptions`] are the connection flags. Their values can also come from a *profile*, a named
//! section of `profiles.toml`. From them, a command builds an [`AdminTarget`]: a lazy channel to
//! the first node that accepts a connection. The target puts a timeout on each request, and turns
//! gRPC errors into messages and exit codes.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use clap::builder::BoolishValueParser;
use futures::future::try_join_all;
use leasehold_client::AddressList;
use leasehold_help::script;
use leasehold_host::Progress;
use leasehold_server::backups::MAX_BACKUP_BYTES;
use leasehold_server::config::DEFAULT_ADMIN_PORT;
use leasehold_transport::{
    Connector, ConnectorError, LastCertificateRejection, ProgressChannel, TlsFiles,
};
use leasehold_types::names::ClusterId;
use leasehold_wire::v1::admin_client::AdminClient;
use leasehold_wire::v1::audit_client::AuditClient;
use leasehold_wire::v1::certification_client::CertificationClient;
use leasehold_wire::v1::client_certificates_client::ClientCertificatesClient;
use leasehold_wire::v1::cloud_client::CloudClient;
use leasehold_wire::v1::dashboard_client::DashboardClient;
use leasehold_wire::v1::diagnostics_client::DiagnosticsClient;
use leasehold_wire::v1::engines_client::EnginesClient;
use leasehold_wire::v1::failover_client::FailoverClient;
use leasehold_wire::v1::history_client::HistoryClient;
use leasehold_wire::v1::policies_client::PoliciesClient;
use leasehold_wire::v1::recovery_client::RecoveryClient;
use leasehold_wire::v1::tenant_usage_client::TenantUsageClient;
use leasehold_wire::v1::usage_client::UsageClient;
use leasehold_wire::{CLUSTER_HEADER, v1};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;
use tonic::{Code, Response, Status};

use super::Failure;
use super::certs::warn_of_own_expiry;
use super::development_probe::{Api, require_development_node};
use super::fallback_connector::{
    ATTEMPT_DELAY, FallbackConnector, LastTriedAddress, RESOLVER_TIMEOUT,
};
use super::files::home_path_parser;
use super::members::{self, LearnedAddresses, with_learned};
use super::profile::{
    Profile, ProfileOption, flag_or_profile, missing_key_failure, require_agreement,
};
use super::strangers::OtherMachines;

/// Where and how to reach a node.
#[derive(Clone, Debug, Args)]
pub(super) struct AdminOptions {
    /// The address at which a node serves operators. With several, separated by commas, the command uses
    /// the first that can be reached.
    #[arg(
        long,
        help_heading = CONNECTION_HEADING,
        env = "LEASEHOLD_ADMIN",
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        default_value = DEFAULT_ADMIN_ADDRESS
    )]
    admin: Vec<String>,
    #[command(flatten)]
    profile: ProfileOption,
    /// The certificate authority of the node's certificate (PEM).
    #[arg(long, help_heading = CONNECTION_HEADING, env = "LEASEHOLD_CA", value_name = "FILE")]
    #[arg(value_parser = home_path_parser())]
    ca: Option<PathBuf>,
    /// Your certificate (PEM). Its role `viewer`, `operator` or `admin` decides what you may do.
    #[arg(long, help_heading = CONNECTION_HEADING, env = "LEASEHOLD_CERT", value_name = "FILE")]
    #[arg(value_parser = home_path_parser())]
    cert: Option<PathBuf>,
    /// The certificate's key (PEM).
    #[arg(long, help_heading = CONNECTION_HEADING, env = "LEASEHOLD_KEY", value_name = "FILE")]
    #[arg(value_parser = home_path_parser())]
    key: Option<PathBuf>,
    /// Connects without encryption, to a node on this machine whose configuration allows that. A
    /// development node (`serve --dev`) needs neither this option nor certificates.
    #[arg(long, help_heading = CONNECTION_HEADING, env = "LEASEHOLD_PLAIN_TEXT", value_parser = BoolishValueParser::new())]
    plain_text: bool,
    /// From the profile.
    #[arg(skip)]
    cluster: Option<ClusterId>,
    #[arg(skip)]
    learned: LearnedAddresses,
}

/// The heading of the connection options in help texts. It is set on each option. If it were set on
/// the struct, clap would also apply it to a command's options after the flattened struct.
pub(super) const CONNECTION_HEADING: &str = "Connection";
const DEFAULT_ADMIN_ADDRESS: &str = "127.0.0.1:7401";

/// A channel to a node's admin API. It connects at the first request.
#[derive(Clone, Debug)]
pub(super) struct AdminTarget {
    address: LastTriedAddress,
    /// All that the operator has named.
    addresses: Vec<String>,
    connector: Connector,
    channel: ProgressChannel,
    progress: Progress,
    /// Why the node rejected this client's certificate on the newest connection, if it did.
    last_rejection: LastCertificateRejection,
    is_encrypted: bool,
    /// Nodes of other clusters reject each request.
    cluster: Option<ClusterId>,
    /// Extra time on each timeout, for resolving names and for trying other addresses first.
    connect_allowance: Duration,
    /// `None`: this is not the node that the command is for, so it is not asked for the members.
    learned: Option<LearnedAddresses>,
}

/// How long a command waits for an answer. The node answers a read from memory. A change needs a
/// commit, which may have to wait for elections. A transfer may take longer while it makes progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command waits for a node that is probably dead. One without a leader needs over a second.
const OTHER_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting node may take to open its admin port. Until then, the program retries every
/// `NODE_START_RETRY_INTERVAL`.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_START_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Fits the largest number of history rows that a node sends, with a margin.
const MAX_HISTORY_BYTES: usize = 32 << 20;
/// 300,000 rows of monthly usage, with long names and all counters.
const MAX_TENANT_USAGE_BYTES: usize = 128 << 20;
/// Fits the dry run of a policy that changes and exceeds all caps, with a margin.
const MAX_POLICY_RESPONSE_BYTES: usize = 32 << 20;
/// Fits the lists of 100 nodes that have no certificate in common.
const MAX_CERTIFICATES_BYTES: usize = 256 << 20;
/// Fits a run of diagnostics in a cluster of 100 nodes with the longest addresses, with a margin.
const MAX_DIAGNOSTICS_BYTES: usize = 16 << 20;
/// Fits the metrics of a node with the most features and tenants, with a margin.
const MAX_METRICS_BYTES: usize = 128 << 20;
/// The timeout for bootstrapping a cluster. Its first node waits up to 15 s for an election.
/// Joining a cluster may take as long.
pub(super) const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(20);

impl AdminOptions {
    pub(super) async fn target(&self) -> Result<AdminTarget, Failure> {
        let options = self.with_profile()?;
        Self { admin: with_learned(&options.admin, &options.learned.admin), ..options }
            .connect()
            .await
    }

    /// Uses the profile `name`, unless the options say how to connect.
    pub(super) fn or_profile(&self, name: Option<&str>) -> Self {
        let is_given = self.profile.is_named() || self.ca.is_some() || self.plain_text;
        match name.filter(|_| !is_given) {
            Some(name) => Self { profile: ProfileOption::named(name), ..self.clone() },
            None => self.clone(),
        }
    }

    /// The addresses in `--admin`, or in the profile.
    pub(super) fn addresses(&self) -> Result<Vec<String>, Failure> {
        let options = self.with_profile()?;
        Ok(with_learned(&options.admin, &options.learned.admin))
    }

    /// The options, except `--admin`, with which a child process connects as this one does.
    pub(super) fn to_arguments(&self) -> Result<Vec<OsString>, Failure> {
        let Self { ca, cert, key, plain_text, .. } = self.with_profile()?;
        let profile = self.profile.load()?.map(|(name, _)| PathBuf::from(name));
        let options = [("--profile", profile), ("--ca", ca), ("--cert", cert), ("--key", key)];
        let given =
            options.into_iter().filter_map(|(flag, value)| Some([flag.into(), value?.into()]));
        Ok(given.flatten().chain(plain_text.then(|| "--plain-text".into())).collect())
    }

    /// Like [`AdminOptions::target`], for the node at `address`.
    pub(super) async fn target_at(&self, address: &str) -> Result<AdminTarget, Failure> {
        Self { admin: vec![address.to_owned()], ..self.with_profile()? }.connect().await
    }

    /// Asks the nodes at these addresses at the same time, so that silent ones cost their time only once.
    pub(super) async fn ask_each<T>(
        &self,
        addresses: impl IntoIterator<Item = &String>,
        ask: impl AsyncFn(&AdminTarget) -> T,
    ) -> Result<Vec<(AdminTarget, T)>, Failure> {
        try_join_all(addresses.into_iter().map(async |address| {
            let target = self.target_at(address).await?;
            let answer = ask(&target).await;
            Ok((target, answer))
        }))
        .await
    }

    async fn connect(&self) -> Result<AdminTarget, Failure> {
        let target = AdminTarget::new(&self.admin, self.connector().await?, self.cluster)?;
        Ok(AdminTarget { learned: Some(self.learned.clone()), ..target })
    }

    async fn connector(&self) -> Result<Connector, Failure> {
        let Self { admin, ca, cert, key, plain_text, .. } = self;
        admin.iter().try_for_each(|address| check_address("admin", address.trim()))?;
        if *plain_text {
            return Ok(Connector::plain_text());
        }
        if ca.is_none() && cert.is_none() && key.is_none() {
            require_development_node(admin, Api::Admin).await?;
            return Ok(Connector::plain_text());
        }
        let (Some(ca), Some(certificate), Some(key)) = (ca, cert, key) else {
            return Err(Failure::usage(Api::Admin.missing_options()));
        };
        let files = TlsFiles {
            ca: ca.clone(),
            certificate: certificate.clone(),
            key: key.clone(),
            revoked: None,
        };
        let connector = Connector::tls("admin client", files).map_err(anyhow::Error::from)?;
        connector.credentials().into_iter().for_each(|own| warn_of_own_expiry(own));
        Ok(connector)
    }

    /// Like [`AdminOptions::target`], for commands that are meant for one specific node.
    pub(super) async fn single_target(&self) -> Result<AdminTarget, Failure> {
        match self.with_profile()?.admin.as_slice() {
            [only] => self.target_at(only).await,
            several => Err(Failure::usage(format!(
                "this command is for one node: name it with --admin, such as --admin {}",
                several.first().map_or(DEFAULT_ADMIN_ADDRESS, String::as_str)
            ))),
        }
    }

    /// If a profile is named, takes from it each option that is not on the command line.
    fn with_profile(&self) -> Result<Self, Failure> {
        let given = AddressList::Several(self.admin.clone()).with_port(DEFAULT_ADMIN_PORT);
        let Some((name, profile)) = self.profile.load()? else {
            return Ok(Self { admin: given, ..self.clone() });
        };
        let Profile { admin, ca, cert, key, plain_text, cluster, learned, .. } = profile;
        require_agreement(["--admin", "--profile"], &given, &with_learned(&admin, &learned.admin))?;
        let options = Self {
            admin: flag_or_profile("--admin", &given, admin),
            ca: flag_or_profile("--ca", &self.ca, ca),
            cert: flag_or_profile("--cert", &self.cert, cert),
            key: flag_or_profile("--key", &self.key, key),
            plain_text: flag_or_profile("--plain-text", &self.plain_text, plain_text),
            profile: ProfileOption::default(),
            cluster,
            learned: flag_or_profile("--admin", &self.learned, learned),
        };
        let files = [("ca", &options.ca), ("cert", &options.cert), ("key", &options.key)];
        let missing = files.into_iter().find(|(_, file)| file.is_none() && !options.plain_text);
        match missing {
            _ if options.admin.is_empty() => Err(missing_key_failure(name, "admin")),
            Some((key, _)) => Err(missing_key_failure(name, key)),
            None => Ok(options),
        }
    }
}

impl AdminTarget {
    pub(super) fn new(
        addresses: &[String],
        connector: Connector,
        cluster: Option<ClusterId>,
    ) -> Result<Self, Failure> {
        let addresses: Vec<String> =
            addresses.iter().map(|address| address.trim().to_owned()).collect();
        addresses.iter().try_for_each(|address| check_address("admin", address))?;
        let Some(first) = addresses.first() else {
            return Err(Failure::usage("--admin is empty: expected HOST:PORT"));
        };
        // The scheme is always `http`: the connector encrypts below tonic.
        let endpoint = Endpoint::from_shared(format!("http://{first}"))
            .with_context(|| format!("--admin {first} is no address"))?;
        let is_encrypted = connector.is_encrypted();
        let resolver = connector.resolver().clone();
        let (watched, last_rejection) = connector.clone().watched();
        let mut connect_allowance = ATTEMPT_DELAY * u32::try_from(addresses.len() - 1).unwrap_or(0);
        // A name that is not in the resolver's cache needs a DNS lookup first.
        if addresses.iter().any(|address| resolver.cached_addresses(address).is_empty()) {
            connect_allowance += RESOLVER_TIMEOUT;
        }
        let (fallback, address) = FallbackConnector::new(watched, resolver, addresses.clone());
        let channel = endpoint.connect_with_connector_lazy(fallback);
        let progress = Progress::default();
        let mut channel = ProgressChannel::new(channel, Some(progress.clone()));
        if let Some(id) = cluster.and_then(|id| id.to_string().parse().ok()) {
            channel = channel.with_header(CLUSTER_HEADER, id);
        }
        Ok(Self {
            address,
            addresses,
            connector,
            channel,
            cluster,
            progress,
            last_rejection,
            is_encrypted,
            connect_allowance,
            learned: None,
        })
    }

    /// Asks the nodes at the other addresses in `--admin` and at `more`, all at once. Returns the
    /// answers that come in time, each with its address.
    pub(super) async fn ask_others<T, F>(
        &self,
        more: Vec<String>,
        ask: impl Fn(Self) -> F,
    ) -> BTreeMap<String, T>
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let mut addresses: BTreeSet<String> = self.addresses.iter().cloned().chain(more).collect();
        addresses.remove(&self.address());
        let mut requests = JoinSet::new();
        for address in addresses {
            let Ok(target) =
                Self::new(std::slice::from_ref(&address), self.connector.clone(), self.cluster)
            else {
                continue;
            };
            let answer = tokio::time::timeout(OTHER_NODE_TIMEOUT, ask(target));
            requests.spawn(async move { Some((address, answer.await.ok()??)) });
        }
        requests.join_all().await.into_iter().flatten().collect()
    }

    /// Those of the addresses at which a TLS server runs that is no node that answers this command.
    pub(super) async fn find_strangers(
        &self,
        addresses: Vec<String>,
        known: &OtherMachines,
    ) -> Vec<String> {
        let mut strangers = known.answering_tls(addresses).await;
        strangers.retain(|address| *address != self.address());
        if !strangers.is_empty() {
            let ask = |other: Self| async move { super::status::fetch(&other).await.ok() };
            let only_these = Self { addresses: Vec::new(), ..self.clone() };
            let answers = only_these.ask_others(strangers.clone(), ask).await;
            strangers.retain(|address| !answers.contains_key(address));
        }
        strangers
    }

    pub(super) fn client_certificates(&self) -> ClientCertificatesClient<ProgressChannel> {
        ClientCertificatesClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_CERTIFICATES_BYTES)
    }

    pub(super) fn certification(&self) -> CertificationClient<ProgressChannel> {
        CertificationClient::new(self.channel.clone())
    }

    /// Returns a client for one request. All clients share the connection.
    #[must_use]
    pub(super) fn client(&self) -> AdminClient<ProgressChannel> {
        AdminClient::new(self.channel.clone())
    }

    pub(super) fn failover(&self) -> FailoverClient<ProgressChannel> {
        FailoverClient::new(self.channel.clone())
    }

    pub(super) fn policies(&self) -> PoliciesClient<ProgressChannel> {
        PoliciesClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_POLICY_RESPONSE_BYTES)
    }

    pub(super) fn usage(&self) -> UsageClient<ProgressChannel> {
        UsageClient::new(self.channel.clone())
    }

    pub(super) fn engines(&self) -> EnginesClient<ProgressChannel> {
        EnginesClient::new(self.channel.clone())
    }

    pub(super) fn history(&self) -> HistoryClient<ProgressChannel> {
        HistoryClient::new(self.channel.clone()).max_decoding_message_size(MAX_HISTORY_BYTES)
    }

    pub(super) fn tenant_usage(&self) -> TenantUsageClient<ProgressChannel> {
        TenantUsageClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_TENANT_USAGE_BYTES)
    }

    pub(super) fn dashboard(&self) -> DashboardClient<ProgressChannel> {
        DashboardClient::new(self.channel.clone()).max_decoding_message_size(MAX_METRICS_BYTES)
    }

    pub(super) fn recovery(&self) -> RecoveryClient<ProgressChannel> {
        RecoveryClient::new(self.channel.clone()).max_decoding_message_size(MAX_BACKUP_BYTES)
    }

    /// The address of the node that was tried last.
    #[must_use]
    pub(super) fn address(&self) -> String {
        self.address.get()
    }

    pub(super) fn audit(&self) -> AuditClient<ProgressChannel> {
        AuditClient::new(self.channel.clone())
    }

    pub(super) fn diagnostics(&self) -> DiagnosticsClient<ProgressChannel> {
        DiagnosticsClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_DIAGNOSTICS_BYTES)
    }

    pub(super) fn cloud(&self) -> CloudClient<ProgressChannel> {
        CloudClient::new(self.channel.clone())
    }

    /// Waits for the answer to `call`, which is a request by one of this target's clients.
    ///
    /// # Errors
    /// If the request fails. The error has a message for the user, and the right exit code.
    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failure> {
        self.call_with_timeout(REQUEST_TIMEOUT, call).await
    }

    /// Like [`AdminTarget::call`], with the given timeout.
    ///
    /// # Errors
    /// Like [`AdminTarget::call`].
    pub(super) async fn call_with_timeout<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failure> {
        let timeout = timeout + self.connect_allowance;
        let result = self.progress.limit(timeout, call).await;
        // A status that the node has sent has no source.
        let has_answered =
            |status: &Status| status.source().is_none() && status.code() != Code::PermissionDenied;
        if result.as_ref().is_ok_and(|answer| answer.as_ref().err().is_none_or(has_answered)) {
            Box::pin(self.learn_members()).await;
        }
        match result {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.status_to_failure(&status)),
            Err(_) => {
                let address = self.address.get();
                let seconds = timeout.as_secs();
                Err(Failure::unreachable(format!("{address} gave no answer in {seconds} s")))
            }
        }
    }

    async fn learn_members(&self) {
        let Some(learned) = self.learned.as_ref().filter(|_| !members::are_names_known()) else {
            return;
        };
        let mut client = self.client();
        let listed = tokio::time::timeout(
            OTHER_NODE_TIMEOUT,
            client.list_members(v1::ListMembersRequest {}),
        )
        .await;
        let listed = listed
            .ok()
            .and_then(Result::ok)
            .map_or_default(|response| response.into_inner().members);
        members::learn(&listed, learned);
    }

    /// Like [`AdminTarget::call_with_timeout`], for the first command that a new node gets. This
    /// function retries while the node's port is closed, because a script may send the command
    /// right after it started the node.
    ///
    /// # Errors
    /// Like [`AdminTarget::call`].
    pub(super) async fn call_starting_node<T>(
        &self,
        timeout: Duration,
        call: impl AsyncFn(AdminClient<ProgressChannel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let started_at = Instant::now();
        let call = async {
            loop {
                match call(self.client()).await {
                    Err(status)
                        if is_connection_refused(&status)
                            && started_at.elapsed() < NODE_START_TIMEOUT =>
                    {
                        tokio::time::sleep(NODE_START_RETRY_INTERVAL).await;
                    }
                    result => return result,
                }
            }
        };
        self.call_with_timeout(timeout, call).await
    }

    /// Turns a gRPC error into a message and an exit code. The code tells scripts whether the node
    /// was unreachable, so that they can try another one.
    pub(super) fn status_to_failure(&self, status: &Status) -> Failure {
        let address = self.address.get();
        if let Some(error) = connect_error(status) {
            let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
            return Failure::unreachable(format!("{error}{source}"));
        }
        if let Some(rejection) = self.last_rejection.reason_for(status) {
            let message = format!("{address} refuses your certificate: {rejection}");
            return Failure::failed(message).with_code(script::Code::Forbidden);
        }
        let root_cause = std::iter::successors(status.source(), |cause| (*cause).source()).last();
        // A status that the node has sent has no source error. So a source error means that the
        // connection has failed.
        match (status.code(), root_cause) {
            (Code::Unimplemented, _) => Failure::failed(format!(
                "{address} does not know this request: is it the node's admin port, and its \
                 software as new as this program?"
            )),
            (_, Some(cause)) => {
                // The node may expect TLS where this client sent plain text, or the reverse.
                let other_mode =
                    if self.is_encrypted { "no encryption (--plain-text)" } else { "certificates" };
                Failure::unreachable(format!(
                    "{address} closed the connection: check that this is the admin port, and whether it wants \
                     {other_mode}: {cause}"
                ))
            }
            (Code::Unavailable | Code::DeadlineExceeded, None) => {
                Failure::unreachable(format!("{address}: {}", status.message()))
            }
            (code, None) => Failure::failed(status.message()).with_code(script_code(code)),
        }
    }
}

#[allow(clippy::wildcard_enum_match_arm, reason = "gRPC has many codes for a failure")]
fn script_code(code: Code) -> script::Code {
    match code {
        Code::PermissionDenied | Code::Unauthenticated => script::Code::Forbidden,
        Code::InvalidArgument | Code::OutOfRange => script::Code::Invalid,
        Code::NotFound => script::Code::NotFound,
        Code::FailedPrecondition | Code::AlreadyExists => script::Code::Refused,
        _ => script::Code::Failed,
    }
}

fn connect_error(status: &Status) -> Option<&ConnectorError> {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    causes.find_map(|cause| cause.downcast_ref())
}

/// Whether the connection failed because nothing listens at the port.
fn is_connection_refused(status: &Status) -> bool {
    matches!(connect_error(status), Some(ConnectorError::Unreachable { source, .. })
        if source.kind() == ErrorKind::ConnectionRefused)
}

/// Rejects an invalid address before the program tries to connect.
pub(super) fn check_address(option: &str, address: &str) -> Result<(), Failure> {
    let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
        let is_valid_host = !host.is_empty() && !host.contains(['/', '@', ' ', '?', '#']);
        is_valid_host && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if is_valid {
        return Ok(());
    }
    let example = match option {
        "admin" => DEFAULT_ADMIN_ADDRESS,
        "via" => "127.0.0.1:7402",
        _ => "127.0.0.1:7400",
    };
    let cause = match address.split_once("://") {
        Some((scheme, _)) => format!(". Leave out `{scheme}://`"),
        None if !address.is_empty() && !address.contains(':') => ". Add the port".to_owned(),
        None => String::new(),
    };
    Err(Failure::usage(format!(
        "--{option} `{address}` is no address: expected HOST:PORT, such as {example}{cause}"
    )))
}
