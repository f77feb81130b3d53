//! Activation codes and spare codes: their state, the warnings before a new one, and the one page
//! that shows it.

use leasehold_office::access::Permission::MakeCodes;
use leasehold_office::operations::customers::codes_fingerprint;
use leasehold_office::operations::overview::InstallationOverview;
use leasehold_office::store::clusters::ClusterRecord;
use leasehold_office::store::codes::{CodeKind, DEFAULT_VALID_DAYS};
use leasehold_office::text::days;
use leasehold_pages::{Block, Cell, FormField, Input, Page, Section, Tone};

use super::cells::{task_page, time_cell};
use super::visit::{Answer, Visit, invalid};

/// A code for a longer time should be a spare code, whose use raises a notice.
const VALID_DAYS_MAX: u16 = 365;

pub(super) fn section(visit: &Visit, overview: &InstallationOverview) -> Section {
    let state = |is_spare| -> Cell {
        let code = overview.valid_codes.iter().find(|code| code.is_spare == is_spare);
        match code.map(|code| code.expires_at) {
            None => "none".into(),
            Some(None) => "valid until it is used".into(),
            Some(Some(end)) => format!("valid until {}", time_cell(end.as_second()).text).into(),
        }
    };
    let url = format!("/code?id={}", overview.installation.id);
    let buttons = [
        visit.button(MakeCodes, "Make an activation code…", url.clone()),
        visit.button(MakeCodes, "Make a spare code…", url + "&spare=yes"),
    ];
    let facts = Block::Facts(vec![("Activation code", state(false)), ("Spare code", state(true))]);
    Section::new("Codes", [facts, Block::Buttons(buttons.into_iter().flatten().collect())])
}

pub(super) async fn page(visit: &Visit) -> anyhow::Result<Page> {
    let id = visit.id()?;
    let is_spare = visit.has_text("spare");
    // This is read first, so that it is never newer than the warnings.
    let fingerprint =
        codes_fingerprint(&mut *visit.office.store.read().await?, id, is_spare).await?;
    let overview = visit.office.overview(id).await?;
    let mut blocks = Vec::new();
    let mut fields = Vec::new();
    if is_spare {
        blocks.push(Block::text(
            "With the spare code, the customer replaces a lost cluster without you. It works once, \
             and doesn't expire.",
        ));
    } else {
        blocks.push(Block::text("An activation code enrolls one cluster, once."));
        fields.push(visit.field(
            "days",
            "Days that the code is valid",
            &DEFAULT_VALID_DAYS.to_string(),
            Input::Required,
        ));
    }
    if let Some(cluster) = running_cluster(&overview) {
        let text = format!(
            "Cluster {} runs this installation, and last reported on {}. If another cluster enrolls \
             with the code, this one is retired, and will stop granting. A test lab needs its own \
             installation.",
            cluster.id,
            time_cell(cluster.last_report_at).text
        );
        blocks.push(Block::notice(Tone::Warn, text));
        fields.push(FormField::new(
            "may_retire",
            "The code may retire the running cluster",
            "",
            Input::Consent,
        ));
    }
    if overview.valid_codes.iter().any(|code| code.is_spare == is_spare) {
        blocks.push(Block::notice(
            Tone::Warn,
            "The new code replaces the unused one, which stops working.",
        ));
    }
    let hidden = [
        ("id", visit.fields.text("id")),
        ("spare", visit.fields.text("spare")),
        ("fingerprint", &fingerprint),
    ];
    blocks.push(visit.form(MakeCodes, &hidden, fields, "Make the code"));
    let heading = if is_spare { "New spare code" } else { "New activation code" };
    Ok(task_page(&overview.installation, heading, blocks))
}

pub(super) async fn make(visit: &Visit) -> anyhow::Result<Answer> {
    let id = visit.id()?;
    if running_cluster(&visit.office.overview(id).await?).is_some() {
        visit.check_consent("may_retire")?;
    }
    let (kind, validity) = if visit.has_text("spare") {
        (CodeKind::Spare, "and doesn't expire".to_owned())
    } else {
        let valid_days =
            visit.number("days").ok().filter(|days| (1..=VALID_DAYS_MAX).contains(days));
        let valid_days = valid_days.ok_or_else(|| {
            invalid("days", format!("expected a number from 1 to {VALID_DAYS_MAX}"))
        })?;
        (CodeKind::Ordinary { valid_days }, format!("within {}", days(valid_days.into())))
    };
    let issued = visit.office.issue_code(id, kind).await?;
    let mut blocks = vec![
        Block::Verbatim(issued.code.to_string()),
        Block::notice(Tone::Warn, "Copy the code now. No other page shows it."),
        Block::Text(format!("Give it to the customer with your URL. It works once, {validity}.")),
    ];
    if kind != CodeKind::Spare && !issued.had_spare_code {
        blocks.push(Block::text("The customer has no spare code yet. Make one, and send both."));
    }
    Ok(Answer::Page(task_page(&issued.installation, "The code", blocks)))
}

fn running_cluster(overview: &InstallationOverview) -> Option<&ClusterRecord> {
    overview
        .clusters
        .iter()
        .map(|(silence, _)| &silence.cluster)
        .find(|cluster| !cluster.is_retired)
}
