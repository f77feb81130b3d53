//! The contact with the vendor, and what became of reports. An *exchange* is one attempt to send a report.

use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Cell, Table, Tone};
use leasehold_wire::v1;

/// What a request for a report does while an earlier report has no reply.
pub const TWO_REPORTS_NOTE: &str = "If you ask for a report now, the cluster first sends this one, and then a \
    second one with the usage since.";

/// The time until the cluster grants nothing new, unless the vendor answers.
#[must_use]
pub fn contact_left_ms(status: &v1::CloudStatusResponse) -> u64 {
    status.contact_limit_ms.saturating_sub(status.contact_age_ms)
}

/// `fork` means that the vendor has seen two clusters continue from the same state, as after a copy. It has still
/// accepted the report.
#[must_use]
pub fn is_accepted(verdict: &str) -> bool {
    matches!(verdict, "accepted" | "fork")
}

/// `before` is the status before the request. `None`: there is no result yet. The error is a text for people.
#[must_use]
pub fn requested_report_result(
    before: &v1::CloudStatusResponse,
    status: &v1::CloudStatusResponse,
) -> Option<Result<(), String>> {
    let previous = before.exchanges.last().map_or(0, |exchange| exchange.number);
    let last = status.exchanges.last().filter(|last| last.number > previous)?;
    if !is_accepted(&last.verdict) {
        return Some(Err(describe_failed_exchange(last)));
    }
    // This reply may belong to a report that was already on its way when the operator asked.
    (!status.is_asked && status.report_under_way == 0).then_some(Ok(()))
}

#[must_use]
pub fn describe_failed_exchange(exchange: &v1::VendorExchange) -> String {
    match exchange.verdict.as_str() {
        "activation_refused" => "the vendor refuses the activation code: it is used, too old, of another \
             installation, or void since the vendor's database was restored; ask the vendor for another one"
            .to_owned(),
        "retired" => "the vendor says that another cluster has replaced this one: ask the vendor".to_owned(),
        _ => {
            let failures = exchange.failures.iter().map(|it| format!("{}: {}", it.url, it.text));
            failures.collect::<Vec<_>>().join("; ")
        }
    }
}

pub fn exchanges_table<'a>(
    exchanges: impl Iterator<Item = &'a v1::VendorExchange>,
    time_cell: impl Fn(i64) -> Cell,
    node_name: impl Fn(u64) -> String,
) -> Table {
    let rows = exchanges.map(|exchange| {
        let result = match exchange.verdict.as_str() {
            "" => Cell::pill("failed", Tone::Bad),
            "accepted" => Cell::pill("accepted", Tone::Good),
            other => Cell::pill(other.replace('_', " "), Tone::Warn),
        };
        let failures = exchange.failures.iter().map(|failure| {
            let v1::CloudFailure { node_id, url, step, text } = failure;
            format!("{} to {url}, step {step}: {text}", node_name(*node_id))
        });
        let failures = failures.reduce(|first, second| first + "; " + &second);
        [time_cell(exchange.unix_ms), exchange.report.into(), result, failures.into()]
    });
    let columns = [Text("Time"), Number("Report"), Text("Result"), Text("What failed")];
    Table::new("exchanges", &columns, rows).with_empty_text("No report was sent yet.")
}
