//! What became of a report that an operator has asked for. An *exchange* is one attempt to send a report.

use leasehold_wire::v1;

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
            let failures = exchange.failures.iter();
            let failures =
                failures.map(|failure| format!("node {} at {}: {}", failure.node_id, failure.url, failure.text));
            failures.collect::<Vec<_>>().join("; ")
        }
    }
}
