//! `leasehold events`: prints the cluster's event log, and with `--follow` tails it.
//!
//! Events are numbered and are the same at all nodes. So after a lost connection, the command
//! resumes from the number of the last event that it has received.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use leasehold_display::format_local_time;
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::print::{Code, non_empty, print_notice};
use super::timespan::{self, TimeArgument};
use super::{AdminTarget, Exit, Failure, Output};

#[derive(Debug, Args)]
pub(super) struct EventsOptions {
    /// Continues with new events as they happen. If the connection is lost, the command reconnects.
    #[arg(long)]
    follow: bool,
    /// Shows only events after this one, by its number, or after a time, such as 2h, yesterday, 14:30 or
    /// 2026-12-24. A time without Z or an offset is in the node's time zone. Events show UTC, with a Z.
    #[arg(long, value_name = "NUMBER|TIME", default_value = "0", value_parser = parse_since)]
    since: SinceArgument,
    #[command(flatten)]
    connection: AdminOptions,
}

/// The value of `--since`.
#[derive(Clone, Debug)]
enum SinceArgument {
    /// Skips the events up to and including this number.
    Number(u64),
    /// Skips the events before this time.
    Time(TimeArgument),
}

fn parse_since(text: &str) -> Result<SinceArgument, String> {
    match text.parse() {
        Ok(number) => Ok(SinceArgument::Number(number)),
        Err(_) => text.parse().map(SinceArgument::Time),
    }
}

/// Returns the time of `--since` in Unix milliseconds.
async fn resolve_since(
    time: &TimeArgument,
    target: &AdminTarget,
    output: Output,
) -> Result<i64, Failure> {
    let now = timespan::fetch_node_time(target).await?;
    let since = time.start(&now)?;
    let local = format_local_time(since.as_millisecond(), now.time_zone());
    // A script may pass the present time of this machine, whose clock may be ahead of the node's.
    if since.as_second() > now.timestamp().max(Timestamp::now()).as_second() {
        return Err(Failure::usage(format!("--since must be in the past, and {local} is not")));
    }
    // Events show UTC, so an operator may expect `14:30` to be UTC, too.
    let depends_on_zone =
        matches!(time, TimeArgument::Days(..) | TimeArgument::Clock { zone: None, .. });
    if output == Output::Table && depends_on_zone && !now.time_zone().to_offset(since).is_zero() {
        let zone_name = now.time_zone().iana_name().unwrap_or("UTC");
        print_notice(
            Code::Note,
            &format!("events since {since:.0}, which is {local} in {zone_name}"),
        );
    }
    Ok(since.as_millisecond())
}

/// One event.
#[derive(Debug, Serialize)]
struct EventRow {
    number: u64,
    /// RFC 3339, by the leader's clock. `null` if the time is not known.
    at: Option<String>,
    kind: String,
    text: String,
    node: Option<u64>,
    site: Option<String>,
    /// The license set (a bundle of licenses) that the event is about.
    set: Option<String>,
    /// The operator who caused the event, if there was one.
    by: Option<String>,
    reason: Option<String>,
}

/// The wait before each attempt to reconnect. A node that restarts is back within seconds. If a
/// node is down for long, the attempts cause little load.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(options: &EventsOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    // Without a leader, the events may be stale. This warns of that, and `require_leader` below
    // turns it into an exit code.
    let leader_check = LeaderCheck::fetch(&target).await?;
    let follow = options.follow;
    let (last_event_number, from_unix_ms) = match &options.since {
        SinceArgument::Number(number) => (*number, i64::MIN),
        SinceArgument::Time(time) => (0, resolve_since(time, &target, output).await?),
    };

    let mut reader = EventReader {
        target,
        last_event_number,
        from_unix_ms,
        follow,
        output,
        stream_state: EventStreamState::NeverConnected,
    };
    loop {
        let disconnect_reason = match reader.read().await {
            Ok(()) if !follow => return leader_check.require_leader(),
            // The node ends the stream when it stops.
            Ok(()) => "the node has ended the stream",
            Err(failure) if !follow || reader.stream_state == EventStreamState::NeverConnected => {
                return Err(failure);
            }
            Err(failure) if failure.exit() != Exit::Unreachable => return Err(failure),
            Err(_) => "the connection to the node is lost",
        };
        reader.on_disconnect(disconnect_reason);
        // The next request asks for the events after `last_event_number`, so no event is shown
        // twice. This works even if another node answers at this address, because all nodes have
        // the same events.
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

struct EventReader {
    target: AdminTarget,
    /// The number of the newest event that was received. It starts at the number in `--since`, or
    /// at 0, which asks for all events.
    last_event_number: u64,
    /// Events before this Unix time are not shown.
    from_unix_ms: i64,
    follow: bool,
    output: Output,
    stream_state: EventStreamState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EventStreamState {
    /// The node has never answered.
    NeverConnected,
    Connected,
    /// The node answered before, but does not answer now. The command has told the user.
    Disconnected,
}

impl EventReader {
    /// Shows the known events. With `follow`, it also shows new ones until the stream ends.
    async fn read(&mut self) -> Result<(), Failure> {
        let request = v1::EventsRequest { since: self.last_event_number, follow: self.follow };
        let mut events = self.target.call(self.target.client().events(request)).await?;
        if self.stream_state == EventStreamState::Disconnected {
            self.print_notice("the node answers again");
        }
        self.stream_state = EventStreamState::Connected;
        loop {
            match events.message().await {
                Ok(Some(v1::EventsResponse { event: Some(event) })) => {
                    self.last_event_number = event.number;
                    if event.unix_ms >= self.from_unix_ms {
                        self.output.print_line(&EventRow::from(event), text)?;
                    }
                }
                Ok(Some(v1::EventsResponse { event: None })) => {}
                Ok(None) => return Ok(()),
                Err(status) => return Err(self.target.status_to_failure(&status)),
            }
        }
    }

    /// Prints `message` once per lost connection, and not at each failed attempt to reconnect.
    fn on_disconnect(&mut self, message: &str) {
        if self.stream_state == EventStreamState::Connected {
            self.print_notice(message);
        }
        self.stream_state = EventStreamState::Disconnected;
    }

    /// Writes a message to standard error, so that it does not mix with the events.
    fn print_notice(&self, message: &str) {
        print_notice(
            Code::Note,
            &format!("{message}; the last event was {}", self.last_event_number),
        );
    }
}

impl From<v1::Event> for EventRow {
    fn from(event: v1::Event) -> Self {
        Self {
            number: event.number,
            at: (event.unix_ms > 0).then(|| rfc3339(event.unix_ms)).flatten(),
            kind: event.kind,
            text: event.text,
            node: Some(event.node_id).filter(|node| *node > 0),
            site: non_empty(event.site),
            set: non_empty(event.set),
            by: non_empty(event.by),
            reason: non_empty(event.reason),
        }
    }
}

/// A Unix time in RFC 3339, with milliseconds.
fn rfc3339(unix_ms: i64) -> Option<String> {
    let at = Timestamp::from_millisecond(unix_ms).ok()?;
    Some(format!("{at:.3}"))
}

fn text(event: &EventRow) -> String {
    let at = event.at.as_deref().unwrap_or("-");
    let reason = event.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let cause = event.by.as_ref().map(|by| format!(" (by {by}{reason})")).unwrap_or_default();
    format!("{:>6}  {at:<24}  {:<22}  {}{cause}", event.number, event.kind, event.text)
}
