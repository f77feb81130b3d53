//! The dashboard's links and sessions.

use leasehold_pages::Column::{MinorNumber, Number, Text};
use leasehold_pages::{Cell, Table, Tone};
use leasehold_wire::v1;

use crate::format_rough_duration;

/// For an invitation whose link lacks the cluster's public URL. Browsers keep a cookie for one host.
pub const ONE_ADDRESS_NOTE: &str = "the browser stays signed in only at this link's address. If that leads to one \
    node, the browser has no dashboard while that node is down. For a wall screen, put a proxy before all \
    nodes, and set `url` under `[dashboard]`";

/// Rounds up a little, so that a new lifetime of 30 days does not read `29 days`.
#[must_use]
pub fn format_remaining(ms: u64) -> String {
    format_rough_duration(ms.saturating_add((ms / 100).min(3_600_000)))
}

#[must_use]
pub fn session_holder(session: &v1::DashboardSession) -> &str {
    if session.who.is_empty() { "an operator without a certificate" } else { &session.who }
}

/// One row for each session, in their order.
#[must_use]
pub fn sessions_table(sessions: &[v1::DashboardSession]) -> Table {
    let rows = sessions.iter().map(|session| {
        let ago = |ms| Cell::with_sort_key(format!("{} ago", format_rough_duration(ms)), ms);
        let if_used = |ms| Cell::from((!session.is_unused_link).then(|| ago(ms)));
        let or_dash = |text: &String| Cell::from(Some(text).filter(|text| !text.is_empty()));
        let (state, tone) = if session.is_unused_link {
            ("unused link", Tone::Plain)
        } else {
            ("signed in", Tone::Good)
        };
        let scope = if session.is_shared { "" } else { ", only at this node" };
        [
            session.number.into(),
            session_holder(session).into(),
            (&session.role).into(),
            or_dash(&session.invited_by),
            Cell::pill(format!("{state}{scope}"), tone),
            or_dash(&session.address),
            if_used(session.began_ms_ago),
            if_used(session.used_ms_ago),
            Cell::with_sort_key(format_remaining(session.ends_in_ms), session.ends_in_ms),
        ]
    });
    let columns = [
        Text("Number"),
        Text("Who"),
        Text("Role"),
        Text("Invited by"),
        Text("State"),
        Text("From"),
        MinorNumber("Signed in"),
        Number("Last used"),
        Number("Ends in"),
    ];
    Table::new("sessions", &columns, rows).with_empty_text("There are no sessions.")
}
