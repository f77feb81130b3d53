//! `leasehold evict`: takes licenses back from running calls, such as those that an engine has
//! leaked and renews forever. All nodes then deny their renewals, and the checkouts expire.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use leasehold_display::Column::{Number, Text};
use leasehold_display::{Cell, UNLISTED_CALLS_NOTE, format_count, format_duration, format_rows};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::print::{Code, Effect, non_empty, print_notice, print_risks};
use super::{Failure, Output, timespan};

/// For a request that reads all running calls, and may then wait for an election.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

// An empty condition is refused, because an unset shell variable would otherwise widen the order.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("conditions").required(true).multiple(true)))]
pub(super) struct EvictOptions {
    /// Only calls of this client: the name in its certificate, or its IP address if it has no name.
    /// An IPv6 address stands for its /64 network.
    #[arg(long, group = "conditions", value_parser = NonEmptyStringValueParser::new())]
    client: Option<String>,
    /// Only calls of engines at this ADDRESS, as `who --by engine` shows it.
    #[arg(long, group = "conditions", value_parser = NonEmptyStringValueParser::new())]
    address: Option<String>,
    /// Only calls of this PROCESS, as `who --by engine` shows it.
    #[arg(long, group = "conditions", value_parser = NonEmptyStringValueParser::new())]
    process: Option<String>,
    /// Only calls of this tenant.
    #[arg(long, group = "conditions", value_parser = NonEmptyStringValueParser::new())]
    tenant: Option<String>,
    /// Only calls with this feature, or a pattern such as `tts.*`. They lose all their features.
    #[arg(long, group = "conditions", value_parser = NonEmptyStringValueParser::new())]
    feature: Option<String>,
    /// Only calls that have run for this long, such as 4h.
    #[arg(long = "older-than", group = "conditions", value_name = "TIME")]
    #[arg(value_parser = timespan::parse)]
    older_than_ms: Option<u64>,
    /// Why, for the event log: at most 200 bytes. Required, except in a dry run.
    #[arg(long, value_name = "TEXT", required_unless_present = "dry_run")]
    reason: Option<String>,
    /// Changes nothing, and shows how many calls match.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct EvictOutput {
    ordered: bool,
    #[serde(flatten)]
    matching: MatchingCalls,
    free_within_ms: u64,
    warnings: Vec<String>,
}

/// The calls that an order or a `max_duration` evicts.
#[derive(Debug, Serialize)]
pub(super) struct MatchingCalls {
    calls: u64,
    clients: Vec<MatchingClient>,
    silent_nodes: Vec<u64>,
    may_lack_calls: bool,
}

#[derive(Debug, Serialize)]
struct MatchingClient {
    tenant: Option<String>,
    client: Option<String>,
    calls: u64,
}

pub(super) async fn run(options: EvictOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let request = v1::EvictRequest {
        client: options.client.unwrap_or_default(),
        tenant: options.tenant.unwrap_or_default(),
        feature: options.feature.unwrap_or_default(),
        older_than_ms: options.older_than_ms.unwrap_or(0),
        reason: options.reason.unwrap_or_default(),
        dry_run: options.dry_run,
        address: options.address.unwrap_or_default(),
        process: options.process.unwrap_or_default(),
    };
    let v1::EvictResponse {
        evicted, silent_nodes, may_lack_calls, warnings, free_within_ms, ..
    } = target.call_with_timeout(SCAN_TIMEOUT, target.policies().evict(request)).await?;
    let matching = MatchingCalls::new(evicted, silent_nodes, may_lack_calls);
    let result = EvictOutput { ordered: !options.dry_run, matching, free_within_ms, warnings };
    let effect = Effect::new(
        !result.matching.is_empty() || result.matching.is_incomplete(),
        options.dry_run,
    );
    output.print_change(effect, &result, EvictOutput::text)?;
    result.matching.warn_if_incomplete();
    print_risks(&result.warnings);
    Ok(())
}

impl EvictOutput {
    fn text(&self) -> String {
        if !self.ordered {
            self.matching.text("would be evicted. Nothing was changed.")
        } else if self.matching.calls == 0 {
            self.matching.text("evicted.")
        } else {
            let within = format_duration(self.free_within_ms);
            self.matching.text(&format!("evicted. The units are free within {within}."))
        }
    }
}

impl MatchingCalls {
    pub(super) fn new(
        rows: Vec<v1::EvictedCalls>,
        silent_nodes: Vec<u64>,
        may_lack_calls: bool,
    ) -> Self {
        let calls = rows.iter().map(|row| row.calls).sum();
        let clients = rows.into_iter().map(|row| MatchingClient {
            tenant: non_empty(row.tenant),
            client: non_empty(row.client),
            calls: row.calls,
        });
        Self { calls, clients: clients.collect(), silent_nodes, may_lack_calls }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls == 0
    }

    /// Whether counts of running calls may be too low.
    pub(super) fn is_incomplete(&self) -> bool {
        self.may_lack_calls || !self.silent_nodes.is_empty()
    }

    pub(super) fn warn_if_incomplete(&self) {
        warn_of_silent_nodes(&self.silent_nodes, "their calls are");
        if self.may_lack_calls {
            print_notice(Code::Incomplete, UNLISTED_CALLS_NOTE);
        }
    }

    /// A table, and a sentence that begins with the number of calls and ends with `outcome`.
    pub(super) fn text(&self, outcome: &str) -> String {
        let rows = self.clients.iter().map(|row| {
            [Cell::from(row.tenant.as_deref()), row.client.as_deref().into(), row.calls.into()]
        });
        let table = format_rows(&[Text("Tenant"), Text("Client"), Number("Calls")], rows);
        let table = if self.clients.is_empty() { "" } else { &table };
        let at_least = if self.is_incomplete() { "at least " } else { "" };
        format!("{table}{at_least}{} {outcome}\n", format_count(self.calls, "call"))
    }
}
