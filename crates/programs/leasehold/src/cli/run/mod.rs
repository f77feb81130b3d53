//! `leasehold run`: holds a license for a program that has no SDK, for as long as that program runs.
//!
//! This file is the supervisor, which [`launcher`] starts.

mod exec;
mod job;
mod launcher;
mod notices;
mod notify_socket;
mod processes;
mod signals;
mod sigpipe;
mod site;
mod state_dir;
mod work_pipe;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use job::Job;
use leasehold_client::{
    CheckError, CheckoutError, CheckoutOptions, Client, FlushError, Guard, UnconfirmedWork,
};
use leasehold_clock::Clock;
use leasehold_display::reason_name;
use leasehold_types::names::SiteName;
use rustix::process::Signal;
use signals::{ReceivedSignal, Signals};
use tokio::signal::unix::{self, SignalKind};
use work_pipe::WorkPipe;

use super::Failure;
use super::engine::{CheckoutArguments, elapsed_ms};
use super::files::home_path_parser;
use notices::queue_notice;

#[derive(Debug, Args)]
#[command(after_help = DETAILS)]
pub(super) struct RunArguments {
    /// The site (data center) of this machine. Its nodes are asked first.
    #[arg(long, value_name = "NAME")]
    site: Option<SiteName>,
    /// Where to save the work that no node confirms, for the next run to send. Default: a folder for the certificate's
    /// name in ~/.local/state/leasehold.
    #[arg(long, env = "LEASEHOLD_STATE_DIR", value_name = "DIR", value_parser = home_path_parser())]
    state_dir: Option<PathBuf>,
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
is evicted, the command gets SIGTERM, and SIGKILL 1 s before the license expires. An eviction or a stop \
also ends each process that the command has started, and the license is checked in after the last one.

The exit code is the command's own, or 75 if the license is denied.";

/// `EX_TEMPFAIL` of `sysexits.h`.
const EXIT_DENIED: u8 = 75;
/// As in shells.
const EXIT_SIGNAL_BASE: i32 = 128;

const LICENSE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two attempts of a long wait.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long before its license expires an evicted job is killed. A check comes four times in it.
const KILL_MARGIN_MS: u64 = 1_000;
/// How long a check-in is awaited if there is nothing to bill. It outlasts one silent node.
const CHECKIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How a run has ended.
struct Outcome {
    code: ExitCode,
    /// SIGINT has ended the command, or the wait for its license.
    is_interrupted: bool,
    /// There is work to report, or time without a license.
    has_usage: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LicenseState {
    Valid,
    Lapsed,
    Evicted,
    /// Evicted, and about to expire.
    Expiring,
}

/// Follows a license while its job runs.
struct LicenseWatch<'a> {
    license: &'a Guard,
    state: LicenseState,
    /// An eviction erases the guard's deadline.
    valid_until_ms: u64,
    has_lapsed: bool,
}

/// Does the work of this process, unless it is the supervisor, which alone needs a runtime.
pub(super) fn run_unless_supervisor(arguments: &RunArguments) -> Option<anyhow::Result<ExitCode>> {
    if exec::is_to_become_command() {
        return Some(exec::become_command(&arguments.command));
    }
    signals::launcher_pipe().is_none().then(launcher::launch)
}

pub(super) async fn run(mut arguments: RunArguments) -> Result<ExitCode, Failure> {
    processes::name_as_supervisor();
    let notices = notices::start().context("no thread can be started")?;
    let mut signals = Signals::listen().context("signals can't be received")?;
    let outcome = tokio::select! {
        received = signals.next() => Outcome::stopped_by(received),
        client = connect(&mut arguments) => {
            let client = client?;
            let outcome = run_licensed(&client, &arguments, &mut signals).await?;
            check_in(&client, outcome.has_usage, &mut signals).await;
            outcome
        }
    };
    drop(notices);
    if outcome.is_interrupted {
        signals::end_by_interrupt();
    }
    Ok(outcome.code)
}

/// The search for a node of the own site has a checkout's time, and then uses up some of the wait.
async fn connect(arguments: &mut RunArguments) -> Result<Client, Failure> {
    let mut config = arguments.checkout.connection.client_config().await?;
    config.site = arguments.site.as_ref().map_or_default(ToString::to_string);
    if !config.site.is_empty() && config.endpoints.iter().all(|node| node.site != config.site) {
        let (started_at, checkout_ms) = (Instant::now(), config.deadlines.checkout_ms);
        let wait_ms = &mut arguments.checkout.wait_ms;
        while let Err(failure) = site::add_own_node(&mut config).await {
            if wait_ms.saturating_add(checkout_ms) <= elapsed_ms(started_at) {
                return Err(failure);
            }
            if *wait_ms > 0 {
                queue_notice(&format!("{failure}; still waiting"));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        *wait_ms = wait_ms.saturating_sub(elapsed_ms(started_at));
    }
    let client = Client::connect(&config).map_err(anyhow::Error::from)?;
    match &arguments.state_dir {
        Some(folder) => client.set_state_dir(folder).context("--state-dir")?,
        // A job without a writable home runs all the same.
        None => drop(state_dir::default_for(&config.security).map(|it| client.set_state_dir(it))),
    }
    Ok(client)
}

async fn run_licensed(
    client: &Client,
    arguments: &RunArguments,
    signals: &mut Signals,
) -> Result<Outcome, Failure> {
    let mut work = WorkPipe::create().context("no pipe can be created")?;
    // If SIGCHLD were ignored, the kernel would discard the command's status.
    let mut child_ends = unix::signal(SignalKind::child()).context("signals can't be received")?;
    let checked_out = tokio::select! {
        result = check_out(client, &arguments.checkout) => result,
        received = signals.next() => return Ok(Outcome::stopped_by(received)),
    };
    let license = match checked_out {
        Ok(license) => license,
        Err(CheckoutError::Denied(denial)) => {
            queue_notice(&format!("denied ({}): {denial}", reason_name(denial.reason)));
            return Ok(Outcome {
                code: EXIT_DENIED.into(),
                is_interrupted: false,
                has_usage: false,
            });
        }
        Err(error) => return Err(Failure::unreachable(error.to_string())),
    };
    let mut job = Job::start(work.path()).context("no process can be started")?;
    let (status, has_lapsed) =
        supervise(&mut job, &license, &mut work, signals, &mut child_ends).await;
    let has_work = work.report_rest(&license);
    Ok(Outcome { has_usage: has_work || has_lapsed, ..Outcome::of(status) })
}

/// Waits until a node has the check-in and the usage.
async fn check_in(client: &Client, has_usage: bool, signals: &mut Signals) {
    let limit = if has_usage { Duration::MAX } else { CHECKIN_TIMEOUT };
    let work = tokio::select! {
        flushed = client.flush_within(limit) => match flushed {
            Ok(()) => return,
            Err(FlushError::Unconfirmed { work }) => work,
            Err(error) => return queue_notice(&error.to_string()),
        },
        () = signals.next_stop() => client.save_work().await,
    };
    if matches!(work, UnconfirmedWork::None) {
        queue_notice(
            "no node has confirmed the check-in, so the units are free when the license expires",
        );
    } else {
        queue_notice(&format!("no node has confirmed all of the work; {work}"));
    }
}

async fn check_out(client: &Client, arguments: &CheckoutArguments) -> Result<Guard, CheckoutError> {
    let features: Vec<(&str, u64)> =
        arguments.lines.iter().map(|line| (line.feature.as_str(), line.units)).collect();
    let tenant = arguments.tenant.as_ref().map_or("", |name| name.as_str());
    let options =
        CheckoutOptions { wait_ms: arguments.wait_ms, build_date: arguments.build_date.clone() };
    tokio::select! {
        result = client.wait_for_license(tenant, &features, options, arguments.optional) => result,
        never = report_waiting(client), if arguments.wait_ms > 0 => match never {},
    }
}

/// Says once that the command waits for units, and repeatedly that no node answers.
async fn report_waiting(client: &Client) -> ! {
    let mut is_announced = false;
    loop {
        tokio::time::sleep(RETRY_PAUSE).await;
        if let Err(error @ CheckError::Unavailable { .. }) = client.check().await {
            queue_notice(&format!("{error}; still waiting"));
            continue;
        }
        if !std::mem::replace(&mut is_announced, true) {
            queue_notice("waiting for a license");
        }
        tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
    }
}

/// Waits until the job has ended. Returns the command's status, and whether the license has ever lapsed.
async fn supervise(
    job: &mut Job,
    license: &Guard,
    work: &mut WorkPipe,
    signals: &mut Signals,
    child_ends: &mut unix::Signal,
) -> (ExitStatus, bool) {
    // No signal tells of a new orphan whose parent was not our child, so these checks also find those.
    let mut checks = tokio::time::interval(LICENSE_CHECK_INTERVAL);
    let mut watch = LicenseWatch::new(license);
    loop {
        tokio::select! {
            biased;
            received = signals.next() => job.forward(received),
            _ = child_ends.recv() => {}
            _ = checks.tick() => {}
            Ok(()) = work.report_next(license) => continue,
        }
        let change = watch.poll();
        if let Some(status) = job.poll() {
            return (status, watch.has_lapsed);
        }
        if let Some(state) = change {
            queue_notice(state.notice());
        }
        match watch.state {
            LicenseState::Evicted if change.is_some() => job.forward(Signal::TERM.into()),
            LicenseState::Expiring => job.kill(),
            LicenseState::Valid | LicenseState::Lapsed | LicenseState::Evicted => {}
        }
    }
}

impl Outcome {
    fn of(status: ExitStatus) -> Self {
        let is_interrupted = status.signal() == Some(Signal::INT.as_raw());
        Self { code: exit_code(status), is_interrupted, has_usage: false }
    }

    fn stopped_by(received: ReceivedSignal) -> Self {
        Self::of(ExitStatus::from_raw(received.signal.as_raw()))
    }
}

impl<'a> LicenseWatch<'a> {
    fn new(license: &'a Guard) -> Self {
        let valid_until_ms = license.deadline_ms().unwrap_or(0);
        Self { license, state: LicenseState::Valid, valid_until_ms, has_lapsed: false }
    }

    /// Returns the state if it has changed.
    fn poll(&mut self) -> Option<LicenseState> {
        let state = if let Some(deadline_ms) = self.license.deadline_ms() {
            self.valid_until_ms = deadline_ms;
            LicenseState::Valid
        } else if !self.license.is_evicted() {
            self.valid_until_ms = 0;
            LicenseState::Lapsed
        } else if Clock::Steady.now() + KILL_MARGIN_MS < self.valid_until_ms {
            LicenseState::Evicted
        } else {
            LicenseState::Expiring
        };
        self.has_lapsed |= state != LicenseState::Valid;
        (std::mem::replace(&mut self.state, state) != state).then_some(state)
    }
}

impl LicenseState {
    fn notice(self) -> &'static str {
        match self {
            Self::Valid => "the command has a license again",
            Self::Lapsed => {
                "the license has lapsed: the command keeps running, and that time is reported"
            }
            Self::Evicted => "the license was evicted: the command gets SIGTERM",
            Self::Expiring => "the evicted license expires: the job gets SIGKILL",
        }
    }
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| EXIT_SIGNAL_BASE + signal));
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}
