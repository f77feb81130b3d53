//! Writes the lines of the [`DenialLog`](leasehold_history::denial_log::DenialLog), so that a
//! node's log says who was denied, and why, also after a restart of all nodes.

use std::time::Duration;

use jiff::Timestamp;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_history::denial_log::{EqualCalls, LoggedOutcome};
use leasehold_messages::activity::CallRecord;
use leasehold_wire::cause::describe_failure;

use crate::actors::node_context::NodeContext;
use crate::fanout::tenant_name;
use crate::services::licensing::{wire_cause, wire_reason, wire_rule};

/// The grantor lists 1,000 denials. So without a leader, up to 500 a second reach the log.
const INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn add_verdicts(context: &NodeContext, verdicts: &[CallRecord]) {
    let now_ms = wall_ms(context);
    let log = &context.history.denial_log;
    log.send_modify(|log| verdicts.iter().for_each(|call| log.add_verdict(now_ms, call)));
}

/// Runs until `stop`, and then writes all that is left. The grantor must stop later.
///
/// # Errors
/// None.
pub async fn run(context: NodeContext, stop: CancellationToken) -> Result<(), BoxError> {
    loop {
        let is_stopping = stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_none();
        let seen = context.grantor.recent_calls().await;
        let now_ms = wall_ms(&context);
        let mut due = Vec::new();
        context.history.denial_log.send_modify(|log| {
            if let Ok(seen) = seen {
                log.add_seen(now_ms, seen);
            }
            due = log.take_due(now_ms, is_stopping);
        });
        for lines in due {
            lines.counts.iter().for_each(|(calls, count)| write_line(&context, calls, *count));
            if let Some((count, minutes)) = lines.rest {
                let [time, until] = [*minutes.start(), *minutes.end()].map(format_minute);
                tracing::warn!(%time, %until, count, "more calls without a license");
            }
        }
        if is_stopping {
            return Ok(());
        }
    }
}

fn write_line(context: &NodeContext, calls: &EqualCalls, count: u64) {
    let outcome = match calls.outcome {
        LoggedOutcome::WentWithout => "went_without",
        LoggedOutcome::LostLicense => "lost_license",
        LoggedOutcome::Undecided => "undecided",
    };
    let cause = describe_failure(
        calls.outcome == LoggedOutcome::LostLicense,
        calls.reason.map(wire_reason),
        wire_rule(calls.rule),
        wire_cause(calls.reason, calls.cause),
    );
    let tenant =
        context.consensus.read(|replica| tenant_name(&replica.ledger, calls.tenant).to_owned());
    // An engine chooses some of these texts, so they are logged as strings, which are escaped.
    tracing::warn!(
        time = %format_minute(calls.minute),
        count,
        outcome,
        client = calls.client.as_str(),
        tenant = Some(tenant.as_str()).filter(|name| !name.is_empty()),
        feature = calls.feature.as_ref().map(|feature| feature.as_str()),
        units = calls.units,
        site = calls.site.as_str(),
        cause = cause.name,
        "calls without a license"
    );
}

/// Such as `2026-12-24T18:55Z`. No other time in the log looks like this, so a search finds only these lines.
fn format_minute(minute: u64) -> String {
    let time = Timestamp::from_second((minute * 60).cast_signed()).unwrap_or_default();
    time.strftime("%Y-%m-%dT%H:%MZ").to_string()
}

fn wall_ms(context: &NodeContext) -> u64 {
    context.clock.wall_ms().max(0).cast_unsigned()
}
