//! `license-node event`: the audit trail, and notices for a vendor that runs no server.

use std::io::Write;

use clap::Subcommand;
use leasehold_office::notices::{self, delivery};
use leasehold_office::operations::Office;
use leasehold_office::store::events::EventFilter;
use serde_json::Value;

use super::listing::{ListOptions, Listing};

#[derive(Subcommand)]
pub(crate) enum EventCommand {
    /// Lists the newest 100 events, the oldest first.
    List {
        /// Lists all events with a higher number instead. 0 gives the whole audit trail.
        #[arg(long, value_name = "NUMBER")]
        after: Option<i64>,
        /// Only the events of this installation.
        #[arg(long, value_name = "NUMBER")]
        installation: Option<i64>,
        /// Only notices: the events on which you must act.
        #[arg(long)]
        notices: bool,
        #[command(flatten)]
        options: ListOptions,
    },
    /// Records the notices that are due, and delivers the waiting events, as `serve` does. Run this
    /// daily if you run no server.
    Deliver {
        /// A shell command that runs for each event, like that of `serve --event-command`.
        command: String,
    },
}

const PAGE_EVENTS: i64 = 100;
const TABLE_FIELDS: [&str; 6] = ["number", "time", "actor", "installation", "kind", "summary"];
const OTHER_JSON_FIELDS: [&str; 7] =
    ["key", "notice", "customer", "contact", "details", "occurrences", "delivered"];

pub(super) async fn run(
    office: &Office,
    command: &EventCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    match command {
        EventCommand::List { after, installation, notices, options } => {
            let filter =
                EventFilter { installation: *installation, only_notices: *notices, after: *after };
            list(office, filter, options.json, out).await
        }
        EventCommand::Deliver { command } => {
            notices::record_due(&office.store).await?;
            while delivery::deliver_next(&office.store, command).await? {}
            Ok(())
        }
    }
}

async fn list(
    office: &Office,
    mut filter: EventFilter,
    is_json: bool,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut fields = TABLE_FIELDS.to_vec();
    if is_json {
        fields.extend(OTHER_JSON_FIELDS);
    }
    let mut listing = Listing::new(&fields, is_json, out);
    loop {
        let page = office.events(filter, PAGE_EVENTS).await?;
        let Some(last) = page.last() else { return listing.finish() };
        filter.after = Some(last.number);
        for mut event in page {
            if !is_json && event.occurrences > 1 {
                event.summary += &format!(" ({} times that day)", event.occurrences);
            }
            let mut event: Value = serde_json::to_value(event)?;
            listing.add_row(fields.iter().map(|field| event[field].take()))?;
        }
    }
}
