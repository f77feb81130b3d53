//! `leasehold serve --dev`: one node on loopback with trial licenses, for a first try and for the
//! tests of an engine. This file makes the node's configuration and licenses from the options, and
//! prints where the node listens.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use leasehold_server::config::NodeConfig;
use leasehold_server::{Node, StartError, Telemetry};
use leasehold_transport::BindError;
use leasehold_types::entitlement::{Date, Entitlement, FORMAT, FeatureLine, LicenseSet};
use leasehold_types::names::ClusterId;
use serde::Serialize;
use tempfile::TempDir;

use super::engine::{DEFAULT_ENGINES_ADDRESS, FeatureArgument};
use super::files::home_path_parser;
use super::{Failure, Output};

#[derive(Debug, Args)]
#[command(next_help_heading = "Development")]
pub(super) struct DevelopmentOptions {
    /// Runs one node for development: on loopback, without certificates, and with trial licenses.
    /// It needs no file, and never becomes a production node.
    #[arg(long, conflicts_with_all = ["moved", "restored", "skip_entry"])]
    pub(super) dev: bool,
    /// With `--dev`: the features of the trial licenses, each with its units (1 if left out).
    #[arg(
        long,
        visible_alias = "feature",
        value_name = "FEATURE[=UNITS],..",
        value_delimiter = ',',
        default_value = "asr.tier1=10,asr.tier2=10,tts.chris=10,cpa=10",
        conflicts_with = "config"
    )]
    features: Vec<FeatureArgument>,
    /// With `--dev`: how long a license is valid without a renewal, up to 30s. With `1s`, a test sees a lapse or an
    /// eviction within seconds.
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime, conflicts_with = "config")]
    lifetime: Option<u64>,
    /// With `--dev`: keeps the node's data in this directory. Otherwise the data is deleted when the
    /// node stops.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    #[arg(value_parser = home_path_parser())]
    data_dir: Option<PathBuf>,
    /// With `--dev`: the loopback address for engines. Operators get the next port, metrics the port
    /// plus 3, and the dashboard the port plus 4.
    #[arg(
        long,
        value_name = "IP:PORT",
        default_value = DEFAULT_ENGINES_ADDRESS,
        value_parser = parse_listen_address,
        conflicts_with = "config"
    )]
    listen: SocketAddr,
    /// With `--dev`: takes any free ports, and prints them as one line of JSON when the node is
    /// ready.
    #[arg(long, conflicts_with = "config")]
    free_ports: bool,
}

/// The name of the node and of its site.
const NAME: &str = "dev";
/// How far the port of each listener is from that for engines, as in the usual ports 7400 to 7404.
const PORT_OFFSETS: [(&str, u16); 4] =
    [("engines", 0), ("admin", 1), ("http", 3), ("dashboard", 4)];
/// A single node has no rival in its election, so it need not wait long.
const ELECTION_MAX_MS: u64 = 200;
/// For each listener. The defaults need more open files than a developer's shell may allow.
const CONNECTIONS_MAX: usize = 1_024;
/// The node never has contact with a vendor. Ten years outlast the trial licenses.
const CONTACT_DAYS: u32 = 3_650;

/// A development node that is about to start. It must outlive the node, because it owns the
/// temporary data directory.
pub(super) struct DevelopmentSetup {
    pub(super) config: NodeConfig,
    trial: Entitlement,
    lifetime_ms: Option<u64>,
    output: Output,
    temporary_dir: Option<TempDir>,
}

/// What the node prints when it is ready.
#[derive(Debug, Serialize)]
struct ReadyOutput {
    /// Always `true`.
    development: bool,
    engines: SocketAddr,
    admin: SocketAddr,
    http: SocketAddr,
    dashboard: Option<SocketAddr>,
    site: &'static str,
    data_dir: String,
}

impl DevelopmentSetup {
    pub(super) fn new(options: &DevelopmentOptions, output: Output) -> Result<Self, Failure> {
        let trial = trial_licenses(&options.features)
            .map_err(|error| Failure::usage(format!("--features: {error:#}")))?;
        let (data_dir, temporary_dir) = match &options.data_dir {
            Some(kept) => (kept.clone(), None),
            None => {
                let temporary = TempDir::with_prefix("leasehold-dev-");
                let temporary = temporary.context("set TMPDIR, or give --data-dir")?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let wants_free_ports = options.free_ports || options.listen.port() == 0;
        let first_address =
            if wants_free_ports { SocketAddr::new(options.listen.ip(), 0) } else { options.listen };
        let config = node_config(first_address, data_dir)?;
        let output = if wants_free_ports { Output::Json } else { output };
        Ok(Self { config, trial, lifetime_ms: options.lifetime, output, temporary_dir })
    }

    /// Starts the node, and prints how to use it.
    pub(super) async fn start(&self, telemetry: Telemetry) -> Result<Node, Failure> {
        let started = Node::start_for_development(
            self.config.clone(),
            self.trial.clone(),
            self.lifetime_ms,
            telemetry,
        );
        let node = match started.await {
            Err(StartError::Bind(BindError::InUse { address, .. })) => {
                return Err(Failure::failed(format!(
                    "{address} is in use: does another node run? Stop it, or add --free-ports"
                )));
            }
            started => started.context("the node can't start")?,
        };
        let config = node.config();
        let ready = ReadyOutput {
            development: true,
            engines: config.engines.listen,
            admin: config.admin.listen,
            http: config.http.listen,
            dashboard: config.dashboard.as_ref().map(|dashboard| dashboard.listen),
            site: NAME,
            data_dir: config.node.data_dir.display().to_string(),
        };
        self.output.print_line(&ready, |ready| self.welcome_text(ready))?;
        Ok(node)
    }

    fn welcome_text(&self, ready: &ReadyOutput) -> String {
        let ReadyOutput { engines, admin, http, data_dir, .. } = ready;
        let lines: Vec<_> = self.trial.sets.iter().flat_map(|set| &set.features).collect();
        let licenses: Vec<String> =
            lines.iter().map(|line| format!("{}={}", line.feature, line.units)).collect();
        let licenses = licenses.join(" ");
        let feature = lines.first().map(|line| line.feature.as_str()).unwrap_or_default();
        let dashboard = ready.dashboard.map(|address| address.to_string()).unwrap_or_default();
        let fate = if self.temporary_dir.is_some() { "deleted at the end" } else { "kept" };
        let export = if engines.to_string() == DEFAULT_ENGINES_ADDRESS {
            String::new()
        } else {
            format!("  export LEASEHOLD_ENGINES={engines} LEASEHOLD_ADMIN={admin}\n")
        };
        format!(
            "\
Leasehold is ready, for development only: one node, no encryption, trial licenses.

  licenses   {licenses}
  engines    {engines}, site {NAME}
  operators  {admin}
  metrics    http://{http}/metrics
  dashboard  http://{dashboard}
  data       {data_dir} ({fate})

Try:

{export}  leasehold checkout {feature}
  leasehold status
  leasehold dashboard
"
        )
    }
}

/// Returns an entitlement with one license set. The node fills in its cluster id and serial.
fn trial_licenses(features: &[FeatureArgument]) -> anyhow::Result<Entitlement> {
    let now_ms = jiff::Timestamp::now().as_millisecond();
    let wrong_date = "this machine's date is out of range";
    let lines = features
        .iter()
        .map(|line| Ok(FeatureLine { feature: line.feature.as_str().parse()?, units: line.units }));
    let features = lines.collect::<anyhow::Result<_>>()?;
    let set = LicenseSet::for_a_year("trial".parse()?, features, now_ms).context(wrong_date)?;
    let entitlement = Entitlement {
        format: FORMAT,
        cluster: ClusterId([0; 16]),
        serial: 1,
        issued: Date::from_unix_ms(now_ms).context(wrong_date)?,
        customer: "For development only".to_owned(),
        contact_days: CONTACT_DAYS,
        sets: vec![set],
    };
    entitlement.validate()?;
    Ok(entitlement)
}

/// Returns the configuration of a node whose listeners begin at `first_address`. With port 0, each
/// listener takes a free port.
fn node_config(first_address: SocketAddr, data_dir: PathBuf) -> anyhow::Result<NodeConfig> {
    let mut text = format!(
        "node = {{ id = 1, name = '{NAME}', site = '{NAME}', data_dir = '.' }}\n\
         timings.election_max_ms = {ELECTION_MAX_MS}\n\
         log.level = 'warn'\n"
    );
    for (section, offset) in PORT_OFFSETS {
        let port = if first_address.port() == 0 { 0 } else { first_address.port() + offset };
        let listen = SocketAddr::new(first_address.ip(), port);
        text += &format!(
            "[{section}]\nlisten = '{listen}'\nplain_text = 'on loopback only'\n\
             connections_max = {CONNECTIONS_MAX}\n"
        );
    }
    let mut config = NodeConfig::parse(&text, Path::new(""))?;
    config.node.data_dir = data_dir;
    Ok(config)
}

fn parse_lifetime(text: &str) -> Result<u64, String> {
    let lifetime_ms = super::timespan::parse(text)?;
    (1_000..=30_000)
        .contains(&lifetime_ms)
        .then_some(lifetime_ms)
        .ok_or_else(|| "expected 1s to 30s".to_owned())
}

fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text
        .replacen("localhost:", "127.0.0.1:", 1)
        .parse()
        .map_err(|_| format!("expected IP:PORT, such as {DEFAULT_ENGINES_ADDRESS}"))?;
    if !address.ip().is_loopback() {
        return Err("a development node has no certificates, so it listens on loopback only. To \
                    serve other machines, run `leasehold serve --config FILE`"
            .to_owned());
    }
    if PORT_OFFSETS.iter().any(|(_, offset)| address.port().checked_add(*offset).is_none()) {
        return Err("the node needs the four ports after this one, too".to_owned());
    }
    Ok(address)
}
