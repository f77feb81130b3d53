//! `leasehold run`: holds a license for a program that has no SDK, for as long as that program runs.

mod signals;
mod work_pipe;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use leasehold_client::{
    CheckError, CheckoutError, CheckoutOptions, Client, ClientConfig, Endpoint, Guard,
};
use leasehold_display::reason_name;
use leasehold_types::names::SiteName;
use rustix::process::Signal;
use signals::Signals;
use tokio::process::{Child, Command};
use work_pipe::WorkPipe;

use super::Failure;
use super::engine::{CheckoutArguments, elapsed_ms, list_nodes};
use super::print::print_notice;

#[derive(Debug, Args)]
#[command(after_help = DETAILS)]
pub(super) struct RunArguments {
    /// The site (data center) of this machine. Its nodes are asked first.
    #[arg(long, value_name = "NAME")]
    site: Option<SiteName>,
    #[command(flatten)]
    checkout: CheckoutArguments,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND", help_heading = None)]
    command: Vec<OsString>,
}

const DETAILS: &str = "\
The command reports its work with lines such as `asr.tier1 recognitions=3`, which it writes to the pipe \
that LEASEHOLD_WORK names. The other counters are `syntheses` and `cpa_results`.

If the license lapses, the command keeps running, and gets a new one as soon as possible. If the license \
is evicted, the command gets SIGTERM.

The exit code is the command's own, or 75 if the license is denied.";

/// `EX_TEMPFAIL` of `sysexits.h`.
const EXIT_DENIED: u8 = 75;
/// The codes of shells.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_SIGNAL_BASE: i32 = 128;

const LICENSE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two attempts of a long wait.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum LicenseState {
    Valid,
    Lapsed,
    Evicted,
}

pub(super) async fn run(mut arguments: RunArguments) -> Result<ExitCode, Failure> {
    let mut config = arguments.checkout.connection.client_config().await?;
    if let Some(site) = &arguments.site {
        let started_at = Instant::now();
        let wait_ms = &mut arguments.checkout.wait_ms;
        while let Err(failure) = prefer_site(&mut config, site).await {
            if *wait_ms <= elapsed_ms(started_at) {
                return Err(failure);
            }
            print_notice(&format!("{failure}; still waiting"));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        *wait_ms = wait_ms.saturating_sub(elapsed_ms(started_at));
    }
    let client = Client::connect(&config).map_err(anyhow::Error::from)?;
    let mut signals = Signals::listen().context("signals can't be received")?;
    let result = run_licensed(&client, &arguments, &mut signals).await;
    let is_billed = tokio::select! {
        is_billed = client.try_flush() => is_billed,
        () = signals.next_stop() => false,
    };
    if !is_billed {
        print_notice("no node has confirmed all of the work, so the vendor's bill may lack some");
    }
    result
}

/// Looks up the nodes of the site before the checkout, which may need a set that only they grant.
async fn prefer_site(config: &mut ClientConfig, site: &SiteName) -> Result<(), Failure> {
    config.site = site.to_string();
    let (_, mut nodes) = list_nodes(config).await?;
    nodes.retain(|node| node.site == config.site);
    if nodes.is_empty() {
        print_notice(&format!("site {site} has no node for engines: `leasehold health` lists all"));
    }
    for node in nodes {
        let endpoint = Endpoint { address: node.address, site: node.site };
        let only_this = ClientConfig { endpoints: vec![endpoint.clone()], ..config.clone() };
        match config.endpoints.iter_mut().find(|given| given.address == endpoint.address) {
            Some(given) => *given = endpoint,
            None if list_nodes(&only_this).await.is_ok() => config.endpoints.push(endpoint),
            // Behind a load balancer, the nodes' own addresses may not work.
            None => {}
        }
    }
    Ok(())
}

async fn run_licensed(
    client: &Client,
    arguments: &RunArguments,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    let mut work = WorkPipe::create().context("no pipe can be created in the folder TMPDIR")?;
    let checked_out = tokio::select! {
        result = check_out(client, &arguments.checkout) => result,
        signal = signals.next() => return Ok(exit_code(ExitStatus::from_raw(signal.as_raw()))),
    };
    let license = match checked_out {
        Ok(license) => license,
        Err(CheckoutError::Denied(denial)) => {
            print_notice(&format!("denied ({}): {denial}", reason_name(denial.reason)));
            return Ok(EXIT_DENIED.into());
        }
        Err(error) => return Err(Failure::unreachable(error.to_string())),
    };
    let (program, words) = arguments.command.split_first().context("no command is given")?;
    let mut child =
        match Command::new(program).args(words).env("LEASEHOLD_WORK", work.path()).spawn() {
            Ok(child) => child,
            Err(error) => {
                print_notice(&format!("{} can't be started: {error}", program.display()));
                let is_missing = error.kind() == io::ErrorKind::NotFound;
                return Ok(if is_missing { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }.into());
            }
        };
    let status = supervise(&mut child, &license, &mut work, signals).await;
    work.report_rest(&license);
    Ok(exit_code(status.context("the command's end can't be awaited")?))
}

async fn check_out(client: &Client, arguments: &CheckoutArguments) -> Result<Guard, CheckoutError> {
    let features: Vec<(&str, u64)> =
        arguments.lines.iter().map(|line| (line.feature.as_str(), line.units)).collect();
    let tenant = arguments.tenant.as_ref().map_or("", |name| name.as_str());
    let options =
        CheckoutOptions { wait_ms: arguments.wait_ms, build_date: arguments.build_date.clone() };
    tokio::select! {
        result = client.wait_for_license(tenant, &features, options) => result,
        never = report_outages(client), if arguments.wait_ms > 0 => match never {},
    }
}

/// Says during a wait if no node answers.
async fn report_outages(client: &Client) -> Infallible {
    loop {
        tokio::time::sleep(RETRY_PAUSE).await;
        match client.check().await {
            Err(error @ CheckError::Unavailable { .. }) => {
                print_notice(&format!("{error}; still waiting"));
            }
            Ok(_) | Err(_) => tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await,
        }
    }
}

async fn supervise(
    child: &mut Child,
    license: &Guard,
    work: &mut WorkPipe,
    signals: &mut Signals,
) -> io::Result<ExitStatus> {
    let mut checks = tokio::time::interval(LICENSE_CHECK_INTERVAL);
    let mut known_state = LicenseState::Valid;
    loop {
        tokio::select! {
            status = child.wait() => return status,
            signal = signals.next() => signals::forward(signal, child),
            Ok(()) = work.report_next(license) => {}
            _ = checks.tick() => {}
        }
        let state = LicenseState::of(license);
        if std::mem::replace(&mut known_state, state) != state {
            print_notice(state.notice());
            if state == LicenseState::Evicted {
                signals::forward(Signal::TERM, child);
            }
        }
    }
}

impl LicenseState {
    fn of(license: &Guard) -> Self {
        if license.is_valid() {
            Self::Valid
        } else if license.is_evicted() {
            Self::Evicted
        } else {
            Self::Lapsed
        }
    }

    fn notice(self) -> &'static str {
        match self {
            Self::Valid => "the command has a license again",
            Self::Lapsed => {
                "the license has lapsed: the command keeps running, and that time is reported"
            }
            Self::Evicted => "the license was evicted: the command gets SIGTERM",
        }
    }
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| EXIT_SIGNAL_BASE + signal));
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}
