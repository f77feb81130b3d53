//! The connection to a node's operator API, and its errors in words for people.

use std::error::Error;
use std::future::Future;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use clap::builder::BoolishValueParser;
use leasehold_proto::v1::admin_client::AdminClient;
use leasehold_proto::v1::audit_client::AuditClient;
use leasehold_proto::v1::cloud_client::CloudClient;
use leasehold_proto::v1::dashboard_client::DashboardClient;
use leasehold_proto::v1::diagnostics_client::DiagnosticsClient;
use leasehold_proto::v1::engines_client::EnginesClient;
use leasehold_proto::v1::failover_client::FailoverClient;
use leasehold_proto::v1::history_client::HistoryClient;
use leasehold_proto::v1::usage_client::UsageClient;
use leasehold_tls::{Connector, ConnectorError, LastRefusal, TlsFiles};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::Failure;
use super::failing_over::{FailingOver, RESOLVER_DEADLINE, TRY_DEADLINE, Tried};
use super::profile::{Profile, ProfileOption, lacks, typed_or};

/// Where and how to reach a node.
#[derive(Clone, Debug, Args)]
pub(super) struct AdminOptions {
    /// The address at which a node serves operators. With several, separated by commas, the command uses
    /// the first that can be reached.
    #[arg(
        long,
        help_heading = CONNECTION,
        env = "LEASEHOLD_ADMIN",
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        default_value = DEFAULT
    )]
    admin: Vec<String>,
    #[command(flatten)]
    profile: ProfileOption,
    /// The certificate authority of the node's certificate (PEM).
    #[arg(long, help_heading = CONNECTION, env = "LEASEHOLD_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Your certificate (PEM). Its role `viewer`, `operator` or `admin` decides what you may do.
    #[arg(long, help_heading = CONNECTION, env = "LEASEHOLD_CERT", value_name = "FILE")]
    cert: Option<PathBuf>,
    /// The certificate's key (PEM).
    #[arg(long, help_heading = CONNECTION, env = "LEASEHOLD_KEY", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Connects without encryption. Only for a node on this machine whose configuration allows it.
    #[arg(long, help_heading = CONNECTION, env = "LEASEHOLD_PLAIN_TEXT", value_parser = BoolishValueParser::new())]
    plain_text: bool,
}

/// The heading of the options for the connection in help texts. Each option names it, because a heading
/// for the whole struct would also hold for the options of a command that follow.
pub(super) const CONNECTION: &str = "Connection";
const DEFAULT: &str = "127.0.0.1:7401";

/// A node's operator API.
#[derive(Clone, Debug)]
pub(super) struct AdminTarget {
    address: Tried,
    channel: Channel,
    refusal: LastRefusal,
    is_encrypted: bool,
    /// How long it may take to find a node that answers, if there are several.
    search: Duration,
}

/// How long a command waits for an answer. The node answers a read from memory. A change needs a
/// commit, which may have to wait for elections.
const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// How long a new node may take until it accepts operators. Until then, the program tries again
/// after each `START_RETRY`.
const START_DEADLINE: Duration = Duration::from_secs(5);
const START_RETRY: Duration = Duration::from_millis(50);
/// The most rows that a node sends, with some space.
const HISTORY_BYTES_MAX: usize = 32 << 20;
/// A run of diagnostics in a cluster of 100 nodes with the longest addresses, with some space.
const RUN_BYTES_MAX: usize = 16 << 20;
/// Time to found a cluster. The founding node waits up to 15 s for an election. Joining may take as
/// long.
pub(super) const FOUND_DEADLINE: Duration = Duration::from_secs(20);

impl AdminOptions {
    pub(super) fn target(&self) -> Result<AdminTarget, Failure> {
        let options = self.with_profile()?;
        let Self { admin, ca, cert, key, plain_text, .. } = &options;
        if *plain_text {
            return AdminTarget::new(admin, Connector::plain_text());
        }
        let (Some(ca), Some(certificate), Some(key)) = (ca, cert, key) else {
            return Err(Failure::usage(
                "give --ca, --cert and --key (or LEASEHOLD_CA, LEASEHOLD_CERT and LEASEHOLD_KEY); \
                 for a node on this machine without certificates give --plain-text",
            ));
        };
        let (ca, certificate, key) = (ca.clone(), certificate.clone(), key.clone());
        let files = TlsFiles { ca, certificate, key, revoked: None };
        let connector = Connector::tls("admin client", files).map_err(anyhow::Error::from)?;
        AdminTarget::new(admin, connector)
    }

    /// Like [`AdminOptions::target`], for commands that are meant for one certain node.
    pub(super) fn only_target(&self) -> Result<AdminTarget, Failure> {
        match self.with_profile()?.admin.as_slice() {
            [_] => self.target(),
            several => Err(Failure::usage(format!(
                "this command is for one node: name it with --admin, such as --admin {}",
                several.first().map_or(DEFAULT, String::as_str)
            ))),
        }
    }

    /// Replaces what is not on the command line by the profile's settings, if there is a profile.
    fn with_profile(&self) -> Result<Self, Failure> {
        let Some((name, profile)) = self.profile.load()? else { return Ok(self.clone()) };
        let Profile { admin, ca, cert, key, plain_text, .. } = profile;
        let options = Self {
            admin: typed_or("--admin", &self.admin, admin),
            ca: typed_or("--ca", &self.ca, ca),
            cert: typed_or("--cert", &self.cert, cert),
            key: typed_or("--key", &self.key, key),
            plain_text: typed_or("--plain-text", &self.plain_text, plain_text),
            profile: ProfileOption::default(),
        };
        let files = [("ca", &options.ca), ("cert", &options.cert), ("key", &options.key)];
        let missing = files.into_iter().find(|(_, file)| file.is_none() && !options.plain_text);
        match missing {
            _ if options.admin.is_empty() => Err(lacks(name, "admin")),
            Some((key, _)) => Err(lacks(name, key)),
            None => Ok(options),
        }
    }
}

impl AdminTarget {
    fn new(addresses: &[String], connector: Connector) -> Result<Self, Failure> {
        let addresses: Vec<String> = addresses.iter().map(|it| it.trim().to_owned()).collect();
        addresses.iter().try_for_each(|address| check_address("admin", address))?;
        let Some(first) = addresses.first() else {
            return Err(Failure::usage("--admin is empty: expected HOST:PORT"));
        };
        // The scheme is always `http`: the connector encrypts below tonic.
        let endpoint = Endpoint::from_shared(format!("http://{first}"))
            .with_context(|| format!("--admin {first} is no address"))?;
        let (is_encrypted, resolver) = (connector.is_encrypted(), connector.resolver().clone());
        let (connector, refusal) = connector.watched();
        let mut search = TRY_DEADLINE * u32::try_from(addresses.len() - 1).unwrap_or(0);
        if addresses.iter().any(|address| resolver.known(address).is_empty()) {
            search += RESOLVER_DEADLINE;
        }
        let (connector, address) = FailingOver::new(connector, resolver, addresses);
        let channel = endpoint.connect_with_connector_lazy(connector);
        Ok(Self { address, channel, refusal, is_encrypted, search })
    }

    /// Returns a client for one request. All clients share the connection.
    #[must_use]
    pub(super) fn client(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel.clone())
    }

    /// Like [`AdminTarget::client`], for sites and backup sets.
    #[must_use]
    pub(super) fn failover(&self) -> FailoverClient<Channel> {
        FailoverClient::new(self.channel.clone())
    }

    /// Like [`AdminTarget::client`], for usage.
    #[must_use]
    pub(super) fn usage(&self) -> UsageClient<Channel> {
        UsageClient::new(self.channel.clone())
    }

    /// Like [`AdminTarget::client`], for the checkouts and denials of engines.
    #[must_use]
    pub(super) fn engines(&self) -> EnginesClient<Channel> {
        EnginesClient::new(self.channel.clone())
    }

    /// Like [`AdminTarget::client`], for the history of use.
    #[must_use]
    pub(super) fn history(&self) -> HistoryClient<Channel> {
        HistoryClient::new(self.channel.clone()).max_decoding_message_size(HISTORY_BYTES_MAX)
    }

    /// Like [`AdminTarget::client`], for the node's dashboard.
    #[must_use]
    pub(super) fn dashboard(&self) -> DashboardClient<Channel> {
        DashboardClient::new(self.channel.clone())
    }

    /// The address of the node that was tried last.
    #[must_use]
    pub(super) fn address(&self) -> String {
        self.address.get()
    }

    /// Like [`AdminTarget::client`], for the audit trail.
    #[must_use]
    pub(super) fn audit(&self) -> AuditClient<Channel> {
        AuditClient::new(self.channel.clone())
    }

    /// Like [`AdminTarget::client`], for network diagnostics.
    #[must_use]
    pub(super) fn diagnostics(&self) -> DiagnosticsClient<Channel> {
        DiagnosticsClient::new(self.channel.clone()).max_decoding_message_size(RUN_BYTES_MAX)
    }

    /// Like [`AdminTarget::client`], for the connection to the vendor.
    #[must_use]
    pub(super) fn cloud(&self) -> CloudClient<Channel> {
        CloudClient::new(self.channel.clone())
    }

    /// Waits for the answer to `call`, which is a request by one of this target's clients.
    ///
    /// # Errors
    /// If the request fails. The error is in words for people, with the right exit code.
    pub(super) async fn answer<Answer>(
        &self,
        call: impl Future<Output = Result<Response<Answer>, Status>>,
    ) -> Result<Answer, Failure> {
        self.answer_within(CALL_DEADLINE, call).await
    }

    /// Like [`AdminTarget::answer`], for a request that older nodes don't know. They give `None`.
    ///
    /// # Errors
    /// Like [`AdminTarget::answer`].
    pub(super) async fn answer_if_known<Answer>(
        &self,
        call: impl Future<Output = Result<Response<Answer>, Status>>,
    ) -> Result<Option<Answer>, Failure> {
        let known = async {
            match call.await {
                Ok(response) => Ok(Response::new(Some(response.into_inner()))),
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
                Err(status) => Err(status),
            }
        };
        self.answer(known).await
    }

    /// Like [`AdminTarget::answer`], with the given deadline.
    ///
    /// # Errors
    /// Like [`AdminTarget::answer`].
    pub(super) async fn answer_within<Answer>(
        &self,
        deadline: Duration,
        call: impl Future<Output = Result<Response<Answer>, Status>>,
    ) -> Result<Answer, Failure> {
        let deadline = deadline + self.search;
        match tokio::time::timeout(deadline, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.failure(&status)),
            Err(_) => {
                let (address, seconds) = (self.address.get(), deadline.as_secs());
                Err(Failure::unreachable(format!("{address} gave no answer in {seconds} s")))
            }
        }
    }

    /// Like [`AdminTarget::answer_within`], for the first command that a new node gets. This
    /// function retries while the node's port is closed, because a script may send the command
    /// right after it started the node.
    ///
    /// # Errors
    /// Like [`AdminTarget::answer`].
    pub(super) async fn first_answer_within<Answer>(
        &self,
        deadline: Duration,
        call: impl AsyncFn(AdminClient<Channel>) -> Result<Response<Answer>, Status>,
    ) -> Result<Answer, Failure> {
        let began = Instant::now();
        let call = async {
            loop {
                match call(self.client()).await {
                    Err(status) if is_closed(&status) && began.elapsed() < START_DEADLINE => {
                        tokio::time::sleep(START_RETRY).await;
                    }
                    answer => return answer,
                }
            }
        };
        self.answer_within(deadline, call).await
    }

    pub(super) fn failure(&self, status: &Status) -> Failure {
        let address = self.address.get();
        if let Some(error) = connect_error(status) {
            let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
            return Failure::unreachable(format!("{error}{source}"));
        }
        if let Some(refusal) = self.refusal.of(status) {
            return Failure::failed(format!("{address} refuses your certificate: {refusal}"));
        }
        let last = std::iter::successors(status.source(), |cause| (*cause).source()).last();
        // A status from the node has no cause. If there is a cause, the connection has failed.
        match (status.code(), last) {
            (Code::Unimplemented, _) => Failure::failed(format!(
                "{address} does not know this request: is it the node's admin port, and its \
                 software as new as this program?"
            )),
            (_, Some(cause)) => {
                let wants =
                    if self.is_encrypted { "no encryption (--plain-text)" } else { "certificates" };
                Failure::unreachable(format!(
                    "{address} closed the connection: check that this is the admin port, and whether it wants \
                     {wants}: {cause}"
                ))
            }
            (Code::Unavailable | Code::DeadlineExceeded, None) => {
                Failure::unreachable(format!("{address}: {}", status.message()))
            }
            (_, None) => Failure::failed(status.message()),
        }
    }
}

fn connect_error(status: &Status) -> Option<&ConnectorError> {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    causes.find_map(|cause| cause.downcast_ref())
}

/// Whether the connection failed because nothing listens at the port.
fn is_closed(status: &Status) -> bool {
    matches!(connect_error(status), Some(ConnectorError::Unreachable { source, .. })
        if source.kind() == ErrorKind::ConnectionRefused)
}

/// Rejects an invalid address before the program tries to connect.
pub(super) fn check_address(option: &str, address: &str) -> Result<(), Failure> {
    let is_good = address.rsplit_once(':').is_some_and(|(host, port)| {
        let host_is_good = !host.is_empty() && !host.contains(['/', '@', ' ', '?', '#']);
        host_is_good && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if is_good {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "--{option} `{address}` is no address: expected HOST:PORT, such as {DEFAULT}"
    )))
}
