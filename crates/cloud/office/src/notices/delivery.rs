//! Passes events to the operator's event command, at least once each.
//!
//! A server claims an event, runs the command, and marks the event as delivered. If the command
//! fails or the server dies, the claim expires, and any server tries again.

use std::time::Duration;

use anyhow::Context;
use tokio_util::sync::CancellationToken;

use super::shell;
use crate::store::events::EventRecord;
use crate::store::{SERVER_ACTOR, VendorDatabase, events, with_deadline};

/// The pause while no event is due, and after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delivers events until `stop` is canceled. A running command may finish.
pub async fn run(store: VendorDatabase, command: String, stop: CancellationToken) {
    // Tells alerts that there is a command, and lets them see the first failure.
    for outcome in ["delivered", "failed"] {
        metrics::counter!("license_node_event_deliveries_total", "outcome" => outcome).increment(0);
    }
    while !stop.is_cancelled() {
        match deliver_next(&store, &command).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::error!(
                error = format!("{error:#}"),
                "an event was not delivered, and will be retried"
            ),
        }
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

/// Delivers one event. Returns false if none is due.
pub async fn deliver_next(store: &VendorDatabase, command: &str) -> anyhow::Result<bool> {
    let Some(event) = with_deadline(claim_next(store)).await? else { return Ok(false) };
    let mut command = shell::command(command);
    command.env("EVENT_KEY", &event.key).env("EVENT_KIND", &event.kind);
    command.env("EVENT_NOTICE", event.is_notice.to_string());
    let json = serde_json::to_string(&event)? + "\n";
    let result = shell::run(command, json.as_bytes()).await;
    let outcome = if result.is_ok() { "delivered" } else { "failed" };
    metrics::counter!("license_node_event_deliveries_total", "outcome" => outcome).increment(1);
    result.with_context(|| format!("the event command has failed for event {}", event.number))?;
    with_deadline(async {
        let mut transaction = store.write(SERVER_ACTOR).await?;
        events::mark_delivered(&mut transaction, event.number).await?;
        transaction.commit().await
    })
    .await?;
    Ok(true)
}

async fn claim_next(store: &VendorDatabase) -> anyhow::Result<Option<EventRecord>> {
    loop {
        let next = events::next_due(&mut *store.read().await?).await?;
        let Some(event) = next else { return Ok(None) };
        let mut transaction = store.write(SERVER_ACTOR).await?;
        if events::try_claim(&mut transaction, event.number, shell::CLAIM_S).await? {
            transaction.commit().await?;
            return Ok(Some(event));
        }
    }
}
