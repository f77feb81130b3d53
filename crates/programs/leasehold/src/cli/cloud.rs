//! `leasehold cloud`: the cluster's link to the software vendor.
//!
//! A cluster *enrolls* once, with an activation code. After that, its leader sends a usage *report*
//! each day to a License Node (the vendor's server). The reply has the vendor's *verdict* on the
//! report, and may contain a new entitlement (the signed list of licenses). One attempt to send a
//! report is an *exchange*. At an air-gapped site, operators carry reports and replies as files.
//!
//! If the vendor does not reply for too long, the contact has *lapsed*, and the cluster grants no
//! new licenses.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{Args, Subcommand};
use leasehold_display::{
    TWO_REPORTS_NOTE, contact_left_ms, contact_state_name, describe_failed_exchange,
    exchanges_table, format_table, format_timestamp, is_accepted, requested_report_result,
};
use leasehold_types::entitlement::key_id;
use leasehold_wire::v1::preview_change_request::Change;
use leasehold_wire::v1::{self, ContactState};
use serde::Serialize;

use super::admin::AdminOptions;
use super::files::read_vendor_file;
use super::leaderless::LeaderCheck;
use super::members::node_name;
use super::print::{Effect, write_stdout};
use super::{AdminTarget, Exit, Failure, Output, preview};

#[derive(Debug, Subcommand)]
pub(super) enum CloudCommand {
    /// Enrolls the cluster with the vendor, and waits for the first answer, which has the
    /// entitlement.
    #[command(visible_alias = "enrol")]
    Enroll(EnrollOptions),
    /// Shows when the vendor last answered, and when the cluster stops granting without an answer.
    Status(AdminOptions),
    /// Makes the leader send a report to the vendor now, and waits for the answer.
    Sync(CloudActionOptions),
    /// Shows the next report to the vendor, and explains each field.
    Sample(SampleOptions),
    /// Lists the last reports, with the vendor's verdicts and failed attempts.
    History(AdminOptions),
    /// Writes the next report to a file, encrypted, for a site without a connection to the vendor.
    Export(FileOptions),
    /// Processes the vendor's reply, which you got as a file.
    Import(FileOptions),
    /// Replaces all URLs of the vendor's License Nodes. If no new one answers, the former ones stay.
    Endpoints(EndpointsOptions),
    /// Installs a newer key set of the vendor from a file.
    Keys(FileOptions),
    /// Replaces the key that signs reports. The next report tells the vendor the new key.
    Rekey(CloudActionOptions),
}

#[derive(Debug, Args)]
pub(super) struct EnrollOptions {
    /// The activation code, as the vendor gave it.
    code: String,
    /// The URL of a License Node, such as https://licenses.example; may be repeated. Without a URL,
    /// the cluster keeps those that it has. If it has none, you carry reports and replies as files.
    #[arg(long, value_name = "URL")]
    url: Vec<String>,
    /// Waits this long, such as 5m, for a cluster that is still forming.
    #[arg(long, value_name = "TIME", value_parser = super::timespan::parse)]
    wait: Option<u64>,
    /// Leaves the code unused if the vendor has accepted any enrollment of this cluster, also with another code.
    #[arg(long)]
    if_needed: bool,
    // `order` holds the operator's reason for the command, and the connection options.
    #[command(flatten)]
    order: CloudActionOptions,
}

#[derive(Debug, Args)]
pub(super) struct EndpointsOptions {
    /// The new URLs. The leader tries them in this order, starting with the one that last answered.
    #[arg(value_name = "URL", required_unless_present = "by_file")]
    urls: Vec<String>,
    /// Removes all URLs. From then on, you carry reports and replies as files.
    #[arg(long, conflicts_with = "urls")]
    by_file: bool,
    /// Changes nothing, and shows the differences.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    order: CloudActionOptions,
}

#[derive(Debug, Args)]
pub(super) struct CloudActionOptions {
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct SampleOptions {
    /// Prints exactly the bytes that the cluster signs, and nothing else.
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct FileOptions {
    /// The file to read, or to write with `export`. `-` is standard input or output.
    file: PathBuf,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct DoneOutput {
    done: String,
}

/// How long a command waits for the vendor's answer. This is enough for two URLs that don't answer.
/// The cluster keeps trying after that.
const VENDOR_REPLY_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The length of a day, except in a test cluster.
const REAL_DAY_MS: u64 = 86_400_000;

pub(super) async fn run(command: CloudCommand, output: Output) -> Result<(), Failure> {
    match command {
        CloudCommand::Enroll(options) => enroll(options, output).await,
        CloudCommand::Status(connection) => {
            print_vendor_status(&connection.target().await?, None, output).await
        }
        CloudCommand::Sync(CloudActionOptions { reason, connection }) => {
            let target = connection.target().await?;
            sync(&target, reason).await?;
            print_vendor_status(&target, Some(Effect::CHANGED), output).await
        }
        CloudCommand::Sample(options) => print_sample_report(&options, output).await,
        CloudCommand::History(connection) => {
            let target = connection.target().await?;
            let leader_check = LeaderCheck::fetch(&target).await?;
            let exchanges = fetch_status(&target).await?.exchanges;
            let rows = exchanges.iter().cloned().map(ExchangeOutput::from).collect();
            let history = ExchangeHistoryOutput { exchanges: rows };
            leader_check.print(output, &history, |_| history_text(&exchanges))
        }
        CloudCommand::Export(options) => export(&options, output).await,
        CloudCommand::Import(options) => import(&options, output).await,
        CloudCommand::Endpoints(options) => set_endpoints(options, output).await,
        CloudCommand::Keys(options) => {
            let target = options.connection.target().await?;
            let keys = read_vendor_file(&options.file)?.into();
            let request = v1::InstallVendorKeysRequest { keys, reason: String::new() };
            let installed = target.call(target.cloud().install_vendor_keys(request)).await?;
            print_done(
                output,
                !installed.was_so,
                &format!("the vendor's key set {} is in force", installed.version),
            )
        }
        CloudCommand::Rekey(CloudActionOptions { reason, connection }) => {
            let target = connection.target().await?;
            let request = v1::RenewIdentityRequest { reason };
            target.call(target.cloud().renew_identity(request)).await?;
            print_done(
                output,
                true,
                "the next report announces the new key: `leasehold cloud sync` sends one now",
            )
        }
    }
}

pub(super) async fn sync(target: &AdminTarget, reason: String) -> Result<(), Failure> {
    let before = fetch_status(target).await?;
    target.call(target.cloud().ask_vendor(v1::AskVendorRequest { reason })).await?;
    wait_for_vendor_reply(target, &before).await
}

async fn enroll(options: EnrollOptions, output: Output) -> Result<(), Failure> {
    let EnrollOptions { code, url: urls, wait, if_needed, order } = options;
    let CloudActionOptions { reason, connection } = order;
    let target = match wait {
        Some(wait_ms) => wait_for_leader(&connection, Duration::from_millis(wait_ms)).await?,
        None => connection.target().await?,
    };
    let status = fetch_status(&target).await?;
    if if_needed && status.is_enrolled && !status.is_new {
        return print_vendor_status(&target, Some(Effect::of(false)), output).await;
    }
    let is_by_file = urls.is_empty() && status.urls.is_empty();
    let request = v1::EnrolRequest { urls, activation_code: code, reason };
    if target.call(target.cloud().enrol(request)).await?.was_so {
        return print_vendor_status(&target, Some(Effect::of(false)), output).await;
    }
    if is_by_file {
        return print_done(
            output,
            true,
            "now install the vendor's key set with `leasehold cloud keys FILE`, and bring the \
             vendor the file that `leasehold cloud export FILE` writes",
        );
    }
    wait_for_vendor_reply(&target, &status).await?;
    print_vendor_status(&target, Some(Effect::CHANGED), output).await
}

async fn set_endpoints(options: EndpointsOptions, output: Output) -> Result<(), Failure> {
    let EndpointsOptions {
        urls, dry_run, order: CloudActionOptions { reason, connection }, ..
    } = options;
    let target = connection.target().await?;
    let before = fetch_status(&target).await?;
    let needs_trial = !urls.is_empty() && !before.urls.is_empty() && urls != before.urls;
    let request = v1::SetCloudUrlsRequest { urls: urls.clone(), reason: reason.clone() };
    if dry_run {
        return preview::dry_run(&target, Change::SetCloudUrls(request), output).await;
    }
    if target.call(target.cloud().set_cloud_urls(request)).await?.was_so {
        return print_done(output, false, "unchanged: these are the URLs already");
    }
    if needs_trial {
        target.call(target.cloud().ask_vendor(v1::AskVendorRequest { reason })).await?;
        // The reply may be from a former URL, which has come back meanwhile.
        let reply = wait_for_vendor_reply(&target, &before).await;
        let in_force = fetch_status(&target).await?.urls;
        if in_force != urls {
            return Err(Failure::failed(format!(
                "no new URL has answered, so the cluster keeps {}: `leasehold cloud history` says why",
                in_force.join(", ")
            )));
        }
        reply?;
    }
    print_done(output, true, "the URLs of the vendor's License Nodes are changed")
}

/// Polls until a node answers as a voter of a cluster that has a leader, and returns that node.
async fn wait_for_leader(
    connection: &AdminOptions,
    limit: Duration,
) -> Result<AdminTarget, Failure> {
    let started_at = Instant::now();
    for address in connection.addresses()?.iter().cycle() {
        let target = connection.target_at(address).await?;
        let obstacle = match super::status::fetch(&target).await {
            Ok(status) if !status.waiting_for.is_empty() => {
                format!("{address} waits: {}", status.waiting_for)
            }
            Ok(status) if status.leader.is_none() => format!("{address} knows no leader"),
            Ok(_) => return Ok(target),
            Err(failure) if failure.exit() == Exit::Unreachable => failure.to_string(),
            Err(failure) => return Err(failure),
        };
        if started_at.elapsed() >= limit {
            return Err(Failure::unreachable(format!("the code was not used: {obstacle}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    connection.target().await
}

/// Polls until the vendor has answered, or the leader has tried each URL. `before` is the status before the
/// operator's request.
async fn wait_for_vendor_reply(
    target: &AdminTarget,
    before: &v1::CloudStatusResponse,
) -> Result<(), Failure> {
    let started_at = Instant::now();
    loop {
        if let Some(result) = requested_report_result(before, &fetch_status(target).await?) {
            return result.map_err(Failure::failed);
        }
        if started_at.elapsed() > VENDOR_REPLY_TIMEOUT {
            return Err(Failure::unreachable(
                "the vendor has not answered yet; the cluster keeps trying: see `leasehold cloud \
                 status`",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn fetch_status(target: &AdminTarget) -> Result<v1::CloudStatusResponse, Failure> {
    target.call(target.cloud().cloud_status(v1::CloudStatusRequest {})).await
}

async fn print_vendor_status(
    target: &AdminTarget,
    effect: Option<Effect>,
    output: Output,
) -> Result<(), Failure> {
    let leader_check = LeaderCheck::fetch(target).await?;
    let sets = target.call(target.client().list_sets(v1::ListSetsRequest {})).await?;
    let response = fetch_status(target).await?;
    let status = vendor_status(&response, sets);
    leader_check.print_after(output, effect, &status, |status| status_text(status, &response))
}

async fn print_sample_report(options: &SampleOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let sample = target.call(target.cloud().sample_report(v1::SampleReportRequest {})).await?;
    let report = String::from_utf8(sample.report.to_vec()).context("the report is no text")?;
    if options.raw {
        return write_stdout(&report);
    }
    let value: serde_json::Value =
        serde_json::from_str(&report).context("the report is no JSON")?;
    output.print(&value, |value| {
        let state = if sample.is_under_way {
            "This report is in progress. The vendor gets exactly the bytes of `--raw`, except that `code` is masked here."
        } else {
            "This is a preview: the report also has later usage, and a new reply_key."
        };
        let second = serde_json::from_slice::<serde_json::Value>(&sample.second_report).ok();
        let second = second.map_or_default(|it| format!("{TWO_REPORTS_NOTE} A preview:\n\n{it:#}\n\n"));
        format!("{value:#}\n\n{state}\n\n{second}{REPORT_FIELDS_HELP}")
    })
}

const REPORT_FIELDS_HELP: &str = "\
cluster, series, seq  random ids of the cluster and of its usage totals; the report's number
reply_key, identity   public keys: to encrypt the reply, and to verify the next reports
serial, keys, reads   serial of the entitlement, version of the vendor's keys, readable formats
format                format of the report
from, to              days of the last accepted report and of this report
nodes                 operating system, kernel, processors, memory and version of Leasehold
engines               versions of the speech engines in use, if the engines give them
usage                 totals by feature: recognitions, syntheses, results of call progress analysis
days                  the same by day, for days that the vendor does not know yet
sets                  the same by license set and month; only for a burst set, also each day's
                      unit-seconds and peak above the bought units
backup                how often backup sets were active, and for how long
holders               only with an unlimited autonomy: by node id, seconds without contact to a
                      leader, and whether an operator has declared the data directory gone
earlier               unreported usage from before the cluster was restored or copied
test                  only in a test cluster, whose days are shorter
retired               only after the vendor has replaced this cluster by another one
replaces              only after a proxy has refused longer reports: how many this one replaces
entitlement           only if the vendor misses data: the entitlement, as the vendor signed it
entitlement_part      a piece of that entitlement, if one report has no room for all of it
proof_key             only until the cluster has its certificate: the public key to certify
code                  only in the first report: the activation code

Nothing else leaves the site: no address, user, call or time of day, and no name that the vendor
didn't write.
";

/// Without a quorum, the node first reads all reports of engines that wait on the disks.
const EXPORT_TIMEOUT: Duration = Duration::from_mins(2);

async fn export(options: &FileOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let is_repeat =
        target.call(target.cloud().sample_report(v1::SampleReportRequest {})).await?.is_under_way;
    let report = target
        .call_with_timeout(EXPORT_TIMEOUT, target.cloud().export_report(v1::ExportReportRequest {}))
        .await?;
    let path = options.file.display();
    leasehold_host::write_output(&options.file, &report.sealed, 0o666)
        .with_context(|| format!("{path} can't be written"))?;
    let done = match report.report {
        0 => format!(
            "there is no quorum, so {path} has the usage that this node knows, and needs no reply: \
             bring it to the vendor"
        ),
        // The first report is made at the enrollment.
        number @ 2.. if is_repeat => format!(
            "report {number} still has no reply, so {path} has it again, without later usage: bring it to \
             the vendor, install the reply with `leasehold cloud import FILE`, and export again"
        ),
        number => format!(
            "report {number} is in {path}: bring it to the vendor, and install the reply with \
             `leasehold cloud import FILE`"
        ),
    };
    output.print_beside(&options.file, &DoneOutput { done }, |done| format!("{}\n", done.done))
}

async fn import(options: &FileOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let request = v1::ImportReplyRequest { sealed: read_vendor_file(&options.file)?.into() };
    let verdict = target.call(target.cloud().import_reply(request)).await?.verdict;
    if is_accepted(&verdict) {
        return print_vendor_status(&target, Some(Effect::CHANGED), output).await;
    }
    let exchange = v1::VendorExchange { verdict, ..Default::default() };
    Err(Failure::failed(describe_failed_exchange(&exchange)))
}

fn print_done(output: Output, changed: bool, message: &str) -> Result<(), Failure> {
    output.print_change(Effect::of(changed), &DoneOutput { done: message.to_owned() }, |done| {
        format!("{}\n", done.done)
    })
}

/// The output of `cloud status`.
#[derive(Debug, Serialize)]
struct VendorStatus {
    /// `not enrolled`, `enrolling`, `enrolled`, or `retired` (replaced by another cluster).
    enrolment: &'static str,
    endpoints: Vec<String>,
    /// The name of the key that signs reports.
    identity: Option<String>,
    /// The version of the vendor's key set.
    vendor_keys: u64,
    /// `not counted` (no entitlement is installed yet), `current`, `overdue` or `lapsed`.
    contact: &'static str,
    /// The days since the vendor last answered, and the days left until the cluster stops granting.
    contact_age_days: f64,
    contact_left_days: f64,
    /// The last day of the contract that ends first.
    contract_ends: Option<String>,
    /// The number of the report that is in flight, if there is one.
    #[serde(rename = "report_under_way")]
    report_in_flight: Option<u64>,
    is_test_cluster: bool,
    /// Whether this cluster is a copy made to rehearse a restore. It never reports to the vendor.
    is_rehearsal: bool,
    /// The last attempt to send a report, if there was one.
    last: Option<ExchangeOutput>,
}

/// One attempt to send a report to the vendor and to get a reply.
#[derive(Clone, Debug, Serialize)]
struct ExchangeOutput {
    at: Option<String>,
    report: u64,
    /// Empty if no License Node gave a valid answer.
    verdict: String,
    failures: Vec<ExchangeFailureRow>,
}

#[derive(Clone, Debug, Serialize)]
struct ExchangeFailureRow {
    node: u64,
    url: String,
    step: String,
    text: String,
}

#[derive(Debug, Serialize)]
struct ExchangeHistoryOutput {
    exchanges: Vec<ExchangeOutput>,
}

fn vendor_status(status: &v1::CloudStatusResponse, sets: v1::ListSetsResponse) -> VendorStatus {
    // There is no next end once all contracts have ended.
    let first_end = sets.sets.into_iter().map(|set| set.contract_end).min();
    let day_ms = status.day_ms.max(1);
    // Rounds to tenths of a day.
    let days = |ms: u64| (ms as f64 / day_ms as f64 * 10.0).round() / 10.0;
    let identity = <[u8; 32]>::try_from(&status.identity[..]).ok();
    VendorStatus {
        // `is_new` means that the vendor has not answered the activation code yet.
        enrolment: match (status.is_enrolled, status.is_new, status.is_retired) {
            (false, ..) => "not enrolled",
            (true, true, _) => "enrolling",
            (true, false, false) => "enrolled",
            (true, false, true) => "retired",
        },
        contact: contact_state_name(status.contact()),
        identity: identity.map(|key| key_id(&key)),
        vendor_keys: status.keys_version,
        contact_age_days: days(status.contact_age_ms),
        contact_left_days: days(contact_left_ms(status)),
        contract_ends: Some(sets.next_contract_end).filter(|end| !end.is_empty()).or(first_end),
        report_in_flight: Some(status.report_under_way).filter(|report| *report > 0),
        is_test_cluster: day_ms != REAL_DAY_MS,
        is_rehearsal: status.is_rehearsal,
        last: status.exchanges.last().cloned().map(ExchangeOutput::from),
        endpoints: status.urls.clone(),
    }
}

fn status_text(status: &VendorStatus, response: &v1::CloudStatusResponse) -> String {
    let VendorStatus { enrolment, contact_age_days: age, contact_left_days: left, .. } = status;
    let endpoints = if status.endpoints.is_empty() {
        "none: reports are carried as files".to_owned()
    } else {
        status.endpoints.join(", ")
    };
    let contact_by = match response.contact() {
        ContactState::NotCounted | ContactState::Unspecified => {
            "no limit before there is an entitlement".to_owned()
        }
        ContactState::Lapsed => {
            format!("LAPSED {age} days after the last contact: nothing new is granted")
        }
        ContactState::Current | ContactState::Overdue => {
            format!("within {left} days; the last contact was {age} days ago")
        }
    };
    let contract_ends = status.contract_ends.as_deref().unwrap_or("-");
    let mut text = format!(
        "enrollment     {enrolment}\nendpoints      {endpoints}\ncontact by     {contact_by}\ncontract ends  {contract_ends}\n"
    );
    if let Some(last) = response.exchanges.last() {
        let at = format_timestamp(last.unix_ms).unwrap_or_else(|| "-".to_owned());
        let result = if last.failures.is_empty() {
            last.verdict.clone()
        } else {
            format!("no good answer: {}", describe_failed_exchange(last))
        };
        text += &format!("last exchange  {at}, report {}: {result}\n", last.report);
    }
    if status.is_rehearsal {
        text += "\nThis is a rehearsal of a restore: it never reports to the vendor.\n";
    }
    if status.is_test_cluster {
        text += "\nThis is a test cluster: its days are shorter.\n";
    }
    text
}

fn history_text(exchanges: &[v1::VendorExchange]) -> String {
    if exchanges.is_empty() {
        return "the cluster has never sent a report\n".to_owned();
    }
    let name = |id| format!("node {}", node_name(id));
    format_table(&exchanges_table(
        exchanges.iter(),
        |unix_ms| format_timestamp(unix_ms).into(),
        name,
    ))
}

impl From<v1::VendorExchange> for ExchangeOutput {
    fn from(exchange: v1::VendorExchange) -> Self {
        let failures = exchange.failures.into_iter().map(|failure| {
            let v1::CloudFailure { node_id: node, url, step, text } = failure;
            ExchangeFailureRow { node, url, step, text }
        });
        Self {
            at: format_timestamp(exchange.unix_ms),
            report: exchange.report,
            verdict: exchange.verdict,
            failures: failures.collect(),
        }
    }
}
