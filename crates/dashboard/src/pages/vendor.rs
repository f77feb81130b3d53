//! The entitlement, the contact with the vendor, and exactly what is sent to it.

use leasehold_display::{format_count, format_list, format_rough_duration, format_time};
use leasehold_proto::v1::{self, ContactState};
use tonic::Status;

use super::{PageContext, or_dash};
use crate::changes::OperatorAction;
use crate::view::{Block, Button, Cell, Form, FormField, Input, Page, Section, Table, Tone};

/// A longer report gets a page of its own. A report about a thousand features has 100 kB or more.
const MAX_INLINE_REPORT_BYTES: usize = 16_000;

pub(super) async fn page(context: &PageContext) -> Page {
    let report = Section::from_result("Exactly what is sent", report_blocks(context).await);
    if context.query.text("show") == "report" {
        return Page::new("Report to the vendor", [report]);
    }
    let mut entitlement =
        entitlement_blocks(context).await.unwrap_or_else(|it| vec![Block::failure(&it)]);
    entitlement.push(upload_form(context));
    let sections = [
        Section::new("Entitlement", entitlement),
        Section::new("Contact with the vendor", contact_blocks(context)),
        report,
    ];
    Page::new("Vendor and entitlement", sections)
}

async fn entitlement_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let shown =
        context.api.admin().show_entitlement(v1::ShowEntitlementRequest {}).await?.into_inner();
    let first = |day: fn(&v1::LicenseSet) -> &String| Cell::from(shown.sets.iter().map(day).min());
    let facts = Block::Facts(vec![
        ("Customer", (&shown.customer).into()),
        ("Serial", shown.serial.into()),
        ("Issued", (&shown.issued).into()),
        ("License sets", Cell::from(shown.sets.len() as u64).with_link("/sets#all-sets")),
        ("First contract ends", first(|set| &set.contract_end)),
        ("First maintenance ends", first(|set| &set.maintenance_until)),
    ]);
    Ok(vec![facts, Block::command("entitlement show")])
}

fn upload_form(context: &PageContext) -> Block {
    let change = OperatorAction::Install { file: String::new() };
    if let lacks @ Some(_) = context.missing_role(change.rpc_method()) {
        return Block::Buttons(vec![Button {
            missing_role: lacks,
            ..context.action_button(&change)
        }]);
    }
    let file = FormField::new("file", "A new entitlement from your vendor", "", Input::File);
    let form = context.post_form("/preview", vec![file], "Show what it changes");
    Block::Form(Form { hidden: change.form_fields(), ..form })
}

fn contact_blocks(context: &PageContext) -> Vec<Block> {
    let cloud = &context.overview.cloud;
    let (state, tone) = match cloud.contact() {
        ContactState::NotCounted | ContactState::Unspecified => ("not counted yet", Tone::Plain),
        ContactState::Current => ("in time", Tone::Good),
        ContactState::Overdue => ("overdue", Tone::Warn),
        ContactState::Lapsed => ("lapsed", Tone::Bad),
    };
    let time_of = |ms| Cell::from((tone != Tone::Plain).then(|| format_rough_duration(ms)));
    let way = match (cloud.is_enrolled, format_list(&cloud.urls)) {
        (false, _) => "not enrolled: run leasehold cloud enroll".to_owned(),
        (true, urls) if urls.is_empty() => "as files".to_owned(),
        (true, urls) => urls,
    };
    let facts = Block::Facts(vec![
        ("Contact", Cell::from(state).with_tone(tone)),
        ("Without contact for", time_of(cloud.contact_age_ms)),
        (
            "Time left to reach the vendor",
            time_of(cloud.contact_limit_ms.saturating_sub(cloud.contact_age_ms)),
        ),
        ("Reports go", way.into()),
    ]);
    let rows = cloud.exchanges.iter().rev().map(|exchange| {
        let verdict = match exchange.verdict.as_str() {
            "" => Cell::from("failed").with_tone(Tone::Bad),
            "accepted" => Cell::from("accepted").with_tone(Tone::Good),
            other => Cell::from(other.replace('_', " ")).with_tone(Tone::Warn),
        };
        let failures = exchange.failures.iter().map(|it| {
            format!(
                "{} to {}, step {}: {}",
                context.overview.node_name(it.node_id),
                it.url,
                it.step,
                it.text
            )
        });
        [
            format_time(exchange.unix_ms).into(),
            exchange.report.into(),
            verdict,
            or_dash(&format_list(failures)),
        ]
    });
    let table = Table::new("exchanges", &["Time", "#Report", "Result", "What failed"], rows);
    let table = table.with_empty_text("No report was sent yet.").apply_query(&context.query);
    let send = (!cloud.urls.is_empty())
        .then(|| Block::Buttons(vec![context.action_button(&OperatorAction::SyncWithVendor)]));
    [facts]
        .into_iter()
        .chain(send)
        .chain([Block::Table(table), Block::command("cloud status")])
        .collect()
}

async fn report_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let sample = context.api.cloud().sample_report(v1::SampleReportRequest {}).await?.into_inner();
    let text = match sample.is_under_way {
        true => "This report is in progress. The vendor gets exactly these bytes, encrypted.",
        false => "This is the next report, if it were sent now. Reports contain nothing else.",
    };
    let report = if sample.report.len() > MAX_INLINE_REPORT_BYTES
        && context.query.text("show") != "report"
    {
        let label = format!("Show all {}", format_count(sample.report.len() as u64, "byte"));
        Block::Buttons(vec![Button::link(label, "/vendor?show=report")])
    } else {
        Block::Verbatim(String::from_utf8_lossy(&sample.report).into_owned())
    };
    Ok(vec![Block::text(text), report, Block::command("cloud sample")])
}
