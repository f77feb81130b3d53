//! `leasehold outage`: lists and acknowledges *outages*, the times of 5 s or more in which no node
//! could grant a license. An outage stays in `leasehold status` and on the dashboard's overview
//! until an operator acknowledges it.

use clap::{Args, Subcommand};
use leasehold_display::Column::{Number, Text};
use leasehold_display::{format_list, format_rows, format_seconds, format_timestamp};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::print::Effect;
use super::{AdminTarget, Failure, Output};

#[derive(Debug, Subcommand)]
pub(super) enum OutageCommand {
    /// Lists the last 1000 outages that have ended.
    List(AdminOptions),
    /// Takes an outage and all earlier ones off the status and the dashboard's overview. They stay
    /// in the list and in the history.
    Acknowledge(AcknowledgeOptions),
}

#[derive(Debug, Args)]
pub(super) struct AcknowledgeOptions {
    /// The outage's number in `leasehold outage list`. The default is the newest outage.
    number: Option<u64>,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct OutageListOutput {
    /// The oldest first.
    outages: Vec<OutageRow>,
    /// Always `true`.
    recorded: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct OutageRow {
    number: u64,
    from: Option<String>,
    until: Option<String>,
    duration_s: u64,
    acknowledged: bool,
}

#[derive(Debug, Serialize)]
struct AcknowledgeOutput {
    /// The numbers of the outages that this command has acknowledged.
    acknowledged: Vec<u64>,
}

pub(super) async fn run(command: OutageCommand, output: Output) -> Result<(), Failure> {
    match command {
        OutageCommand::List(connection) => {
            let target = connection.target().await?;
            let leader_check = LeaderCheck::fetch(&target).await?;
            leader_check.print(output, &fetch(&target).await?, OutageListOutput::text)
        }
        OutageCommand::Acknowledge(options) => acknowledge(options, output).await,
    }
}

async fn fetch(target: &AdminTarget) -> Result<OutageListOutput, Failure> {
    let response = target.call(target.client().list_outages(v1::ListOutagesRequest {})).await?;
    let outages = response.outages.iter().map(OutageRow::from).collect();
    Ok(OutageListOutput { outages, recorded: true })
}

async fn acknowledge(options: AcknowledgeOptions, output: Output) -> Result<(), Failure> {
    let AcknowledgeOptions { number, reason, connection } = options;
    let target = connection.target().await?;
    LeaderCheck::fetch(&target).await?.require_leader()?;
    let list = fetch(&target).await?;
    let mut acknowledged = Vec::new();
    if let Some(up_to) = number.or(list.outages.last().map(|newest| newest.number)) {
        let request = v1::AcknowledgeOutagesRequest { up_to, reason };
        if !target.call(target.client().acknowledge_outages(request)).await?.was_so {
            let open = list.outages.iter().filter(|outage| !outage.acknowledged);
            acknowledged.extend(open.map(|outage| outage.number).filter(|open| *open <= up_to));
        }
    }
    output.print_change(
        Effect::of(!acknowledged.is_empty()),
        &AcknowledgeOutput { acknowledged },
        |done| match &done.acknowledged[..] {
            [] => "unchanged: there is nothing to acknowledge\n".to_owned(),
            [number] => format!("acknowledged outage {number}\n"),
            numbers => format!("acknowledged outages {}\n", format_list(numbers)),
        },
    )
}

impl From<&v1::ServiceOutage> for OutageRow {
    fn from(outage: &v1::ServiceOutage) -> Self {
        let time = |unix_s: i64| format_timestamp(unix_s.saturating_mul(1_000));
        Self {
            number: outage.number,
            from: time(outage.from_unix_s),
            until: time(outage.until_unix_s),
            duration_s: outage.until_unix_s.abs_diff(outage.from_unix_s),
            acknowledged: outage.is_acknowledged,
        }
    }
}

impl OutageListOutput {
    fn text(&self) -> String {
        if self.outages.is_empty() {
            return "no past outage is recorded\n".to_owned();
        }
        let rows = self.outages.iter().map(|outage| {
            [
                outage.number.into(),
                outage.from.as_ref().into(),
                outage.until.as_ref().into(),
                format_seconds(outage.duration_s).into(),
                if outage.acknowledged { "yes" } else { "no" }.into(),
            ]
        });
        format_rows(
            &[
                Number("Outage"),
                Text("From"),
                Text("Until"),
                Number("Duration"),
                Text("Acknowledged"),
            ],
            rows,
        )
    }
}
