//! The page "Settings". It shows the cluster's timings (such as the duration of a lease), and this
//! node's certificates and configuration. It is read-only.

use leasehold_display::ms_since;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, Page, Section, Table, Tone};
use leasehold_wire::v1;

use super::PageContext;
use crate::view::result_section;

pub(super) async fn page(context: &PageContext) -> Page {
    let mut sections = vec![Section::new("Timings of the cluster", timings_blocks(context))];
    match context.api.dashboard().show_settings(v1::ShowSettingsRequest {}).await {
        Ok(response) => {
            let v1::ShowSettingsResponse { settings, certificates, .. } = response.into_inner();
            let text = "These settings were read when this node started. To change them, edit its node.toml and restart it.";
            let configuration = [Block::text(text), Block::Verbatim(settings.join("\n"))];
            sections.extend([
                Section::new("Certificates", certificate_blocks(context, &certificates)),
                Section::new("Configuration of this node", configuration),
            ]);
        }
        Err(status) => sections.push(result_section("This node", Err(status))),
    }
    Page::new("Settings", sections)
}

fn timings_blocks(context: &PageContext) -> [Block; 2] {
    let rows = context.overview.status.timings.iter().flat_map(|timings| {
        [
            (
                "lease_ms",
                timings.lease_ms,
                "How long a node grants licenses after its last heartbeat",
            ),
            ("heartbeat_ms", timings.heartbeat_ms, "How often a node sends a heartbeat"),
            (
                "checkout_ttl_ms",
                timings.checkout_ttl_ms,
                "How long a checkout lasts without a renewal",
            ),
            (
                "clock_drift_ppm",
                timings.clock_drift_ppm,
                "The largest error of a clock's rate, in millionths",
            ),
            ("margin_ms", timings.margin_ms, "Time for rounding and scheduling"),
            (
                "election_max_ms",
                timings.election_max_ms,
                "The longest random wait before an election",
            ),
        ]
    });
    let rows = rows.map(|(name, value, meaning)| [name.into(), value.into(), meaning.into()]);
    // `Block::command` shows the equivalent `leasehold` command.
    let table = Table::new("timings", &[Text("Timing"), Number("Value"), Text("Meaning")], rows);
    [Block::Table(table), Block::command("cluster timings")]
}

fn certificate_blocks(context: &PageContext, certificates: &[v1::CertificateInUse]) -> [Block; 2] {
    let rows = certificates.iter().map(|certificate| {
        let expires_unix_ms = certificate.ends_unix_s.saturating_mul(1_000);
        let warn_from_unix_ms = certificate.warn_from_unix_s.saturating_mul(1_000);
        // `ms_since` is 0 for a time that is still in the future.
        let (state, tone) = match (ms_since(expires_unix_ms), ms_since(warn_from_unix_ms)) {
            (1.., _) => ("expired", Tone::Bad),
            (0, 1..) => ("expires soon", Tone::Warn),
            (0, 0) => ("valid", Tone::Good),
        };
        [Cell::pill(state, tone), context.time_cell(expires_unix_ms), (&certificate.file).into()]
    });
    let table = Table::new(
        "certificates",
        &[Text("State"), Text("It or its authority expires"), Text("File")],
        rows,
    );
    let text = "To renew a certificate, replace its file and its key. The node loads them within seconds, \
                and this table then shows the new date.";
    [Block::Table(table.with_empty_text("This node uses no certificate.")), Block::text(text)]
}
