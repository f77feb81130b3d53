//! `leasehold checkout | renew | checkin`: tests a cluster with the same requests that its
//! clients, the speech engines, send. These commands use a node's engine port, not its admin API.
//!
//! A *checkout* grants license units until a deadline, and returns a *receipt*: an opaque token,
//! printed in Base64. The client presents it to renew the checkout, or to end it (*check in*).

use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use clap::builder::BoolishValueParser;
use leasehold_client::connection::Connection;
use leasehold_client::{
    AddressList, CallError, ClientConfig, Deadlines, Denial, Endpoint, Reason, Security, TlsFiles,
    new_request_id, rule_name,
};
use leasehold_display::reason_name;
use leasehold_types::names::{ClusterId, TenantName};
use leasehold_wire::v1;
use leasehold_wire::v1::{checkin_answer, checkout_answer, renew_answer};
use serde::Serialize;
use tonic::Code;

use super::admin::check_address;
use super::development_probe::{Api, require_development_node};
use super::fallback_connector::RESOLVER_TIMEOUT;
use super::files::home_path_parser;
use super::print::{self, print_notice};
use super::profile::{
    Profile, ProfileOption, flag_or_profile, is_on_command_line, missing_key_failure,
    require_agreement,
};
use super::receipt::ReceiptArgument;
use super::{Failure, Output};

/// Where and how to reach a node.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct EngineOptions {
    /// The address at which a node serves engines. With several, separated by commas, the command uses
    /// the first that can serve it.
    #[arg(
        long,
        env = "LEASEHOLD_ENGINES",
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        default_value = DEFAULT_ENGINES_ADDRESS
    )]
    engines: Vec<String>,
    /// Takes addresses and certificates from the folder that operators give to engines, such as `cluster/engine`.
    #[arg(long, env = "LEASEHOLD_FOLDER", value_name = "DIR", value_parser = home_path_parser())]
    folder: Option<PathBuf>,
    #[command(flatten)]
    profile: ProfileOption,
    #[command(flatten)]
    files: EngineTlsOptions,
    /// Connects without encryption, to a node on this machine whose configuration allows that. A
    /// development node (`serve --dev`) needs neither this option nor certificates.
    #[arg(long, env = "LEASEHOLD_PLAIN_TEXT", value_parser = BoolishValueParser::new())]
    plain_text: bool,
}

pub(super) const DEFAULT_ENGINES_ADDRESS: &str = "127.0.0.1:7400";

/// The pause before a node that is not ready is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

// The certificate that an engine presents, and the CA that it trusts.
#[derive(Clone, Debug, Args)]
pub(super) struct EngineTlsOptions {
    /// The certificate authority of the node's certificate (PEM).
    #[arg(long, env = "LEASEHOLD_CA", value_name = "FILE")]
    #[arg(value_parser = home_path_parser())]
    ca: Option<PathBuf>,
    /// A certificate with the role `engine` (PEM), for nodes that ask for one.
    #[arg(long, env = "LEASEHOLD_ENGINE_CERT", value_name = "FILE", requires = "key")]
    #[arg(value_parser = home_path_parser())]
    cert: Option<PathBuf>,
    /// The certificate's key (PEM).
    #[arg(long, env = "LEASEHOLD_ENGINE_KEY", value_name = "FILE", requires = "cert")]
    #[arg(value_parser = home_path_parser())]
    key: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct CheckoutArguments {
    /// The features to check out, each with its number of units (1 if it is left out). The node
    /// grants all of them or none.
    #[arg(required = true, value_name = "FEATURE[=UNITS]")]
    pub(super) lines: Vec<FeatureArgument>,
    /// The tenant that the checkout belongs to. Without it, or if the policy does not declare the
    /// name, that is the client's default tenant.
    #[arg(long, value_name = "NAME")]
    pub(super) tenant: Option<TenantName>,
    /// How long to wait for units that are in use.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    pub(super) wait_ms: u64,
    /// The date on which the engine's software was built. License sets whose software maintenance
    /// ended before that date grant nothing.
    #[arg(long, value_name = "YYYY-MM-DD")]
    pub(super) build_date: Option<String>,
    /// There is a fallback, such as the next tier. A denial then counts as a lack of units, and not as a caller who
    /// went without.
    #[arg(long)]
    pub(super) optional: bool,
    #[command(flatten)]
    pub(super) connection: EngineOptions,
}

#[derive(Debug, Args)]
pub(super) struct RenewArguments {
    #[command(flatten)]
    receipt: ReceiptArgument,
    /// How long ago the receipt was granted or last renewed.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    age_ms: u64,
    #[command(flatten)]
    connection: EngineOptions,
}

#[derive(Debug, Args)]
pub(super) struct CheckinArguments {
    #[command(flatten)]
    receipt: ReceiptArgument,
    #[command(flatten)]
    connection: EngineOptions,
}

/// A feature with its units, such as `asr.tier1=2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FeatureArgument {
    pub(super) feature: String,
    pub(super) units: u64,
}

/// A node's answer.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum EngineRequestOutcome {
    Granted { receipt: String, valid_for_ms: u64 },
    Renewed { receipt: String, receipt_changed: bool, valid_for_ms: u64 },
    CheckedIn,
    Denied(DenialOutput),
}

#[derive(Debug, Serialize)]
struct DenialOutput {
    reason: String,
    cause: Option<&'static str>,
    text: String,
    feature: Option<String>,
    retry_after_ms: u64,
    units_in_use: u64,
    /// Units that belonged to a failed node, and are not free yet.
    units_frozen: u64,
    units_entitled: u64,
    /// For `bad_request`: the field that is outside its limits.
    field: Option<String>,
    /// The rule of the policy that has caused the denial.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<String>,
    #[serde(skip)]
    is_node_specific: bool,
}

#[derive(Debug, Serialize)]
struct EngineRequestOutput {
    answer: EngineRequestOutcome,
}

pub(super) async fn checkout(arguments: CheckoutArguments, output: Output) -> Result<(), Failure> {
    let config = arguments.connection.client_config().await?;
    // The API takes a batch of checkouts (items). Each has one *line* per requested feature.
    let lines = arguments.lines.into_iter();
    let item = v1::CheckoutItem {
        request_id: new_request_id().map_err(anyhow::Error::from)?.to_vec().into(),
        lines: lines
            .map(|FeatureArgument { feature, units }| v1::CheckoutLine { feature, units })
            .collect(),
        wait_ms: arguments.wait_ms,
        engine_build_date: arguments.build_date.unwrap_or_default(),
        tenant: arguments.tenant.map(String::from).unwrap_or_default(),
        is_optional: arguments.optional,
        ..v1::CheckoutItem::default()
    };
    let answer = ask_in_turn(&config, async |node, elapsed_ms| {
        let item =
            v1::CheckoutItem { wait_ms: item.wait_ms.saturating_sub(elapsed_ms), ..item.clone() };
        let answer = node.checkout(vec![item]).await?.pop().and_then(|item| item.answer);
        Ok(answer.map(|answer| match answer {
            checkout_answer::Answer::Granted(granted) => EngineRequestOutcome::Granted {
                receipt: STANDARD.encode(&granted.receipt),
                valid_for_ms: granted.valid_for_ms,
            },
            checkout_answer::Answer::Denied(denied) => EngineRequestOutcome::Denied(denied.into()),
        }))
    });
    print_outcome(answer.await?, output)
}

pub(super) async fn renew(arguments: RenewArguments, output: Output) -> Result<(), Failure> {
    let config = arguments.connection.client_config().await?;
    let old_receipt = arguments.receipt.read()?;
    let receipt = old_receipt.clone().into();
    let item = v1::RenewItem { receipt, age_ms: arguments.age_ms, ..v1::RenewItem::default() };
    let answer = ask_in_turn(&config, async |node, elapsed_ms| {
        // 0 means that the age is unknown.
        let age_ms = if item.age_ms == 0 { 0 } else { item.age_ms.saturating_add(elapsed_ms) };
        let answer = node
            .renew(vec![v1::RenewItem { age_ms, ..item.clone() }])
            .await?
            .pop()
            .and_then(|item| item.answer);
        Ok(answer.map(|answer| match answer {
            renew_answer::Answer::Renewed(renewed) => {
                // The node sends a receipt only if it has changed.
                let is_new = !renewed.receipt.is_empty();
                let receipt = if is_new { &renewed.receipt[..] } else { &old_receipt };
                EngineRequestOutcome::Renewed {
                    receipt: STANDARD.encode(receipt),
                    receipt_changed: is_new,
                    valid_for_ms: renewed.valid_for_ms,
                }
            }
            renew_answer::Answer::Denied(denied) => EngineRequestOutcome::Denied(denied.into()),
        }))
    });
    print_outcome(answer.await?, output)
}

pub(super) async fn checkin(arguments: CheckinArguments, output: Output) -> Result<(), Failure> {
    let config = arguments.connection.client_config().await?;
    let receipt = arguments.receipt.read()?.into();
    let item = v1::CheckinItem { receipt, ..v1::CheckinItem::default() };
    let answer = ask_in_turn(&config, async |node, _| {
        let answer = node.checkin(vec![item.clone()]).await?.pop().and_then(|item| item.answer);
        Ok(answer.map(|answer| match answer {
            checkin_answer::Answer::Accepted(_) => EngineRequestOutcome::CheckedIn,
            checkin_answer::Answer::Denied(denied) => EngineRequestOutcome::Denied(denied.into()),
        }))
    });
    print_outcome(answer.await?, output)
}

/// Sends a request to one node after the other, until one gives an answer that holds for the cluster.
/// If the last one is not ready, it is asked again for as long as an SDK would: a backup set may be
/// about to start. `request` also gets the milliseconds since the first attempt.
async fn ask_in_turn(
    config: &ClientConfig,
    request: impl AsyncFn(&Connection, u64) -> Result<Option<EngineRequestOutcome>, CallError>,
) -> Result<EngineRequestOutcome, Failure> {
    let mut nodes = Connection::to_all(config).map_err(anyhow::Error::from)?;
    let mut last_denial = None;
    let mut first_attempt_at = None;
    let mut elapsed_ms = || elapsed_ms(*first_attempt_at.get_or_insert_with(Instant::now));
    let (node, mut denial) = loop {
        let node = take_first_answering(&mut nodes).await?;
        match (request(&node, elapsed_ms()).await, nodes.first().map(Connection::address)) {
            (Ok(Some(EngineRequestOutcome::Denied(denial))), Some(next))
                if denial.is_node_specific =>
            {
                print_notice(
                    print::Code::NodeSkipped,
                    &format!("{}: {}; trying {next}", node.address(), denial.text),
                );
                last_denial = Some((node, denial));
            }
            (Ok(Some(EngineRequestOutcome::Denied(denial))), None) => break (node, denial),
            (Ok(answer), _) => return answer.ok_or_else(unknown_response_failure),
            (Err(error), Some(next)) => {
                print_notice(print::Code::NodeSkipped, &format!("{error}; trying {next}"))
            }
            (Err(error), None) => break last_denial.ok_or_else(|| request_failure(&error))?,
        }
    };
    let not_ready = reason_name(Reason::NotReady);
    while denial.reason == not_ready && elapsed_ms() < config.deadlines.checkout_ms {
        tokio::time::sleep(RETRY_PAUSE).await;
        match request(&node, elapsed_ms()).await.map_err(|error| request_failure(&error))? {
            Some(EngineRequestOutcome::Denied(next)) => denial = next,
            answer => return answer.ok_or_else(unknown_response_failure),
        }
    }
    Ok(EngineRequestOutcome::Denied(denial))
}

pub(super) fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Removes nodes from the list up to the first one that answers, and returns that one.
async fn take_first_answering(nodes: &mut Vec<Connection>) -> Result<Connection, Failure> {
    let resolver_deadline = tokio::time::Instant::now() + RESOLVER_TIMEOUT;
    while !nodes.is_empty() {
        let node = nodes.remove(0);
        // Wait for the DNS lookup. A timeout is ignored, because the next request reports it.
        let _ = tokio::time::timeout_at(resolver_deadline, node.wait_for_resolver()).await;
        // The last address needs no probe: the request itself reports a failure.
        let Some(next) = nodes.first() else { return Ok(node) };
        match node.list_nodes().await {
            Ok(_) => return Ok(node),
            Err(error) => print_notice(
                print::Code::NodeSkipped,
                &format!("{error}; trying {}", next.address()),
            ),
        }
    }
    Err(Failure::failed("no address is given"))
}

/// Returns the first node that answers, and its list of the cluster's nodes.
pub(super) async fn list_nodes(
    config: &ClientConfig,
) -> Result<(Connection, Vec<v1::EngineNode>), Failure> {
    let mut nodes = Connection::to_all(config).map_err(anyhow::Error::from)?;
    let node = take_first_answering(&mut nodes).await?;
    let list = node.list_nodes().await.map_err(|error| request_failure(&error))?;
    Ok((node, list))
}

/// Prints an answer. A denial is returned as an error, so that the command fails. With JSON output,
/// the denial is also printed as a result.
fn print_outcome(answer: EngineRequestOutcome, output: Output) -> Result<(), Failure> {
    let denied = match &answer {
        EngineRequestOutcome::Denied(denied) => {
            Some(format!("denied ({}): {}", denied.reason, denied.text))
        }
        EngineRequestOutcome::Granted { .. }
        | EngineRequestOutcome::Renewed { .. }
        | EngineRequestOutcome::CheckedIn => None,
    };
    match (denied, output) {
        (Some(denied), Output::Table) => Err(Failure::failed(denied)),
        (Some(denied), Output::Json) => {
            output.print(&EngineRequestOutput { answer }, |_| String::new())?;
            Err(Failure::failed(denied))
        }
        (None, _) => {
            output.print(&EngineRequestOutput { answer }, |printed| outcome_text(&printed.answer))
        }
    }
}

fn outcome_text(answer: &EngineRequestOutcome) -> String {
    match answer {
        EngineRequestOutcome::Granted { receipt, valid_for_ms } => format!(
            "granted for {valid_for_ms} ms; renew it before that, and check it in when done\n\
             {receipt}\n"
        ),
        EngineRequestOutcome::Renewed { receipt, receipt_changed, valid_for_ms } => {
            let receipt_notice =
                if *receipt_changed { "the receipt is new" } else { "the receipt is the same" };
            format!("renewed for {valid_for_ms} ms; {receipt_notice}\n{receipt}\n")
        }
        EngineRequestOutcome::CheckedIn => "checked in\n".to_owned(),
        EngineRequestOutcome::Denied(denied) => {
            format!("denied ({}): {}\n", denied.reason, denied.text)
        }
    }
}

fn unknown_response_failure() -> Failure {
    Failure::failed("this program does not know the node's answer: use the node's version of it")
}

/// Returns the error for a request that failed as a whole, without an answer for its item.
pub(super) fn request_failure(error: &CallError) -> Failure {
    #[allow(clippy::wildcard_enum_match_arm, reason = "the API's table: all others may be retried")]
    match error.code {
        Code::InvalidArgument
        | Code::Unauthenticated
        | Code::PermissionDenied
        | Code::Unimplemented => Failure::failed(error.to_string()),
        Code::DeadlineExceeded => Failure::unreachable(error.to_string()),
        _ if error.names_wrong_setting() => Failure::unreachable(error.to_string()),
        _ => Failure::unreachable(format!(
            "{error}; check that the node runs, that this is its engines' port, and that --ca or \
             --plain-text fits it"
        )),
    }
}

impl EngineOptions {
    pub(super) async fn client_config(&self) -> Result<ClientConfig, Failure> {
        let folder = self.read_folder()?;
        let (engines, files, plain_text) = match &folder {
            Some(folder) => self.with_folder(folder)?,
            None => self.with_profile()?,
        };
        // An address may end with the cluster's id, which the client checks.
        let hosts = engines.iter().map(|address| {
            address
                .rsplit_once('/')
                .filter(|(_, id)| id.parse::<ClusterId>().is_ok())
                .map_or(address.as_str(), |(host, _)| host)
        });
        let hosts: Vec<String> = hosts.map(str::to_owned).collect();
        hosts.iter().try_for_each(|address| check_address("engines", address))?;
        let has_no_setting = !plain_text && files.ca.is_none() && files.cert.is_none();
        let security = if has_no_setting && !self.profile.is_named() {
            require_development_node(&hosts, Api::Engines).await?;
            Security::Plain
        } else {
            files.security(plain_text, "give --ca (or LEASEHOLD_CA)")?
        };
        super::certs::warn_of_engine_expiry(&security);
        let labeled = folder.map_or_default(|folder| folder.endpoints);
        let endpoint = |address: String| {
            let known = labeled.iter().find(|node| node.address == address);
            Endpoint { address, site: known.map_or_default(|node| node.site.clone()) }
        };
        Ok(ClientConfig {
            endpoints: engines.into_iter().map(endpoint).collect(),
            learns_nodes: true,
            site: String::new(),
            security,
            deadlines: Deadlines::default(),
        })
    }

    /// A folder takes precedence over a profile, unless only the profile is on the command line.
    fn read_folder(&self) -> Result<Option<ClientConfig>, Failure> {
        let [has_folder, has_profile] = ["--folder", "--profile"].map(is_on_command_line);
        if has_folder && has_profile {
            return Err(Failure::usage("give --folder or --profile, and not both"));
        }
        let folder = self.folder.as_ref().filter(|_| !has_profile);
        let config = folder.map(|folder| ClientConfig::from_folder(folder, "")).transpose();
        Ok(config.map_err(anyhow::Error::from)?)
    }

    /// Like [`Self::with_profile`]. Variables may name the addresses of a folder that has none.
    fn with_folder(
        &self,
        folder: &ClientConfig,
    ) -> Result<(Vec<String>, EngineTlsOptions, bool), Failure> {
        let engines = Vec::from_iter(folder.endpoints.iter().map(|node| node.address.clone()));
        require_agreement(["--engines", "--folder"], &self.given_engines(), &engines)?;
        let engines = match flag_or_profile("--engines", &self.given_engines(), engines) {
            engines if !engines.is_empty() => engines,
            _ if std::env::var_os("LEASEHOLD_ENGINES").is_some() => self.given_engines(),
            _ => {
                return Err(Failure::usage(
                    "the folder names no node: issue it with --host, or give --engines",
                ));
            }
        };
        let (ca, identity) = match folder.security.clone() {
            Security::Tls(files) => (Some(files.ca), files.identity),
            Security::Plain => (None, None),
        };
        let plain_text = flag_or_profile("--plain-text", &self.plain_text, ca.is_none());
        let (cert, key) = identity.unzip();
        Ok((engines, self.files.or(ca, cert, key), plain_text))
    }

    fn given_engines(&self) -> Vec<String> {
        AddressList::Several(self.engines.clone()).with_default_port()
    }

    /// Returns the addresses, the TLS files, and whether to connect without encryption. If a
    /// profile (a section of `profiles.toml`) is named, it supplies each option that is not on the
    /// command line.
    fn with_profile(&self) -> Result<(Vec<String>, EngineTlsOptions, bool), Failure> {
        let Some((name, profile)) = self.profile.load()? else {
            return Ok((self.given_engines(), self.files.clone(), self.plain_text));
        };
        let Profile { engines, ca, engine_cert, engine_key, plain_text, cluster, .. } = profile;
        require_agreement(["--engines", "--profile"], &self.given_engines(), &engines)?;
        let files = self.files.or(ca, engine_cert, engine_key);
        let mut engines = flag_or_profile("--engines", &self.given_engines(), engines);
        if let Some((first, cluster)) =
            engines.first_mut().filter(|first| !first.contains('/')).zip(cluster)
        {
            *first = format!("{first}/{cluster}");
        }
        if engines.is_empty() {
            return Err(missing_key_failure(name, "engines"));
        }
        Ok((engines, files, flag_or_profile("--plain-text", &self.plain_text, plain_text)))
    }
}

impl EngineTlsOptions {
    /// These files in place of those that are not on the command line.
    fn or(&self, ca: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Self {
        Self {
            ca: flag_or_profile("--ca", &self.ca, ca),
            cert: flag_or_profile("--cert", &self.cert, cert),
            key: flag_or_profile("--key", &self.key, key),
        }
    }

    /// Returns the TLS settings. `missing_ca_hint` begins the error if `--ca` is needed but absent.
    pub(super) fn security(
        &self,
        plain_text: bool,
        missing_ca_hint: &str,
    ) -> Result<Security, Failure> {
        match &self.ca {
            _ if plain_text => Ok(Security::Plain),
            Some(ca) => {
                let identity = self.cert.clone().zip(self.key.clone());
                Ok(Security::Tls(TlsFiles { ca: ca.clone(), identity, server_name: None }))
            }
            None => Err(Failure::usage(format!(
                "{missing_ca_hint}; for a node on this machine without certificates give --plain-text"
            ))),
        }
    }
}

impl From<v1::Denied> for DenialOutput {
    fn from(denied: v1::Denied) -> Self {
        let field = Some(denied.field.clone()).filter(|field| !field.is_empty());
        let denial = Denial::from(denied);
        Self {
            reason: reason_name(denial.reason),
            cause: leasehold_display::cause_name(denial.cause()),
            rule: denial.rule().map(rule_name),
            is_node_specific: matches!(
                (denial.reason, denial.rule()),
                (
                    Reason::CutOff
                        | Reason::NotReady
                        | Reason::Draining
                        | Reason::Quarantined
                        | Reason::Quota,
                    None
                )
            ),
            text: denial.to_string(),
            feature: denial.feature,
            retry_after_ms: denial.retry_after_ms,
            units_in_use: denial.units_in_use,
            units_frozen: denial.units_frozen,
            units_entitled: denial.units_entitled,
            field,
        }
    }
}

impl FromStr for FeatureArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (feature, units) = match text.split_once('=') {
            None => (text, 1),
            Some((feature, units)) => {
                let units = units.parse().ok().filter(|units| *units > 0);
                let expected = "expected FEATURE or FEATURE=UNITS with units from 1, such as cpa=2";
                (feature, units.ok_or(expected)?)
            }
        };
        let feature: leasehold_types::names::FeatureId =
            feature.parse().map_err(|error| format!("{error}"))?;
        Ok(Self { feature: feature.to_string(), units })
    }
}
