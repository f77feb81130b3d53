//! The page "Vendor and entitlement".
//!
//! The *entitlement* is the document, signed by the vendor, that lists the cluster's licenses. The
//! cluster sends the vendor a usage report once a day, and stops granting if it gets no reply for
//! too long. The page shows the entitlement, the state of that contact, and the exact report.

use leasehold_display::{
    TWO_REPORTS_NOTE, contact_left_ms, contact_state_label, exchanges_table, format_count,
    format_list, format_rough_duration,
};
use leasehold_pages::{Block, Button, Cell, Form, FormField, Input, Page, Section, Tone};
use leasehold_types::exchange::Report;
use leasehold_wire::v1::{self, ContactState};
use tonic::Status;

use super::{PageContext, report};
use crate::changes::OperatorAction;
use crate::view::{failure_block, result_section};

/// A longer report gets a page of its own. A report about a thousand features has 100 kB or more.
const MAX_INLINE_REPORT_BYTES: usize = 16_000;
/// That page shows this much at a time. Escaping its quotes makes JSON up to twice as long.
const REPORT_PART_BYTES: usize = 40_000;

pub(super) async fn page(context: &PageContext) -> Page {
    let report = result_section("Exactly what is sent", report_blocks(context).await);
    if context.query.text("show") == "report" {
        return Page::new("Report to the vendor", [report]);
    }
    let mut entitlement =
        entitlement_blocks(context).await.unwrap_or_else(|status| vec![failure_block(&status)]);
    entitlement.push(upload_form(context));
    let sections = [
        Section::new("Entitlement", entitlement),
        Section::new("Contact with the vendor", contact_blocks(context)),
        report,
    ];
    Page::new("Vendor and entitlement", sections)
}

async fn entitlement_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let entitlement =
        context.api.admin().show_entitlement(v1::ShowEntitlementRequest {}).await?.into_inner();
    let list = context.api.admin().list_sets(v1::ListSetsRequest {}).await?.into_inner();
    let day = |day: &String| Cell::from(Some(day).filter(|day| !day.is_empty()));
    let facts = Block::Facts(vec![
        ("Customer", (&entitlement.customer).into()),
        ("Serial", entitlement.serial.into()),
        ("Issued", (&entitlement.issued).into()),
        ("License sets", Cell::from(entitlement.sets.len() as u64).with_link("/sets#all-sets")),
        ("Next contract ends", day(&list.next_contract_end)),
        ("Maintenance ends before a contract", day(&list.next_maintenance_end)),
    ]);
    // `Block::command` shows the `leasehold` command that prints the same data.
    Ok(vec![facts, Block::command("entitlement show")])
}

/// The form that uploads an entitlement for a preview, which every role may see.
fn upload_form(context: &PageContext) -> Block {
    let action = OperatorAction::Install { file: String::new() };
    let file = FormField::new("file", "A new entitlement from your vendor", "", Input::File);
    let form = context.post_form("/preview", vec![file], "Show what it changes");
    Block::Form(Form { hidden: action.form_fields(), ..form })
}

fn contact_blocks(context: &PageContext) -> Vec<Block> {
    let cloud = &context.overview.cloud;
    let tone = match cloud.contact() {
        ContactState::NotCounted | ContactState::Unspecified => Tone::Plain,
        ContactState::Current => Tone::Good,
        ContactState::Overdue => Tone::Warn,
        // The deadline has passed, so the cluster grants nothing new.
        ContactState::Lapsed => Tone::Bad,
    };
    // The deadline for reaching the vendor applies only after an entitlement is installed. Before
    // that, the state is `NotCounted`, which has the plain tone above.
    let has_contact_deadline = tone != Tone::Plain;
    let duration_cell = |ms| Cell::from(has_contact_deadline.then(|| format_rough_duration(ms)));
    let destination = match (cloud.is_enrolled, format_list(&cloud.urls)) {
        (false, _) => "not enrolled: run `leasehold cloud enroll`".to_owned(),
        (true, urls) if urls.is_empty() => "as files".to_owned(),
        (true, urls) => urls,
    };
    let facts = Block::Facts(vec![
        ("Contact", Cell::pill(contact_state_label(cloud.contact()), tone)),
        ("Without contact for", duration_cell(cloud.contact_age_ms)),
        ("Time left to reach the vendor", duration_cell(contact_left_ms(cloud))),
        ("Reports go", Cell::prose(destination)),
    ]);
    let table = exchanges_table(
        cloud.exchanges.iter().rev(),
        |unix_ms| context.time_cell(unix_ms),
        |id| context.overview.node_name(id),
    );
    let table = table.apply_query(&context.query);
    let send_button = (!cloud.urls.is_empty())
        .then(|| Block::Buttons(vec![context.action_button(&OperatorAction::SyncWithVendor)]));
    [facts]
        .into_iter()
        .chain(send_button)
        .chain([Block::Table(table), Block::command("cloud status")])
        .collect()
}

async fn report_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let sample = context.api.cloud().sample_report(v1::SampleReportRequest {}).await?.into_inner();
    let has_second = !sample.second_report.is_empty();
    let shows_second = has_second && context.query.text("report") == "second";
    let bytes = if shows_second { &sample.second_report } else { &sample.report };
    let mut blocks = vec![Block::text(match (shows_second, sample.is_under_way) {
        (true, _) => "This is a preview of the second report, which follows the one in progress.",
        (false, true) => {
            "This report is in progress. The vendor gets exactly these bytes, encrypted."
        }
        (false, false) => {
            "This is the next report, if it were sent now. Reports contain nothing else."
        }
    })];
    if has_second {
        blocks.extend((!shows_second).then(|| Block::text(TWO_REPORTS_NOTE)));
        let url = |report| context.query.url_with(&[("report", report), ("part", "")]);
        blocks.push(Block::Buttons(vec![
            Button::link("Report in progress", url("")).current(!shows_second),
            Button::link("Second report", url("second")).current(shows_second),
        ]));
    }
    if context.query.text("show") == "report" {
        blocks.extend(report_part_blocks(context, bytes));
    } else {
        let decoded = Report::decode_payload(bytes).into_iter();
        blocks.extend(decoded.flat_map(|decoded| report::tables(decoded, &context.query)));
        let summary = format!("Show all {}", format_count(bytes.len() as u64, "byte"));
        blocks.push(if bytes.len() > MAX_INLINE_REPORT_BYTES {
            let url = context.query.url_with(&[("show", "report")]);
            Block::Buttons(vec![Button::link(summary, url)])
        } else {
            Block::Details { summary, text: String::from_utf8_lossy(bytes).into_owned() }
        });
    }
    blocks.push(Block::command("cloud sample"));
    Ok(blocks)
}

/// The part of the report's bytes that the URL asks for, with links to all parts.
fn report_part_blocks(context: &PageContext, report: &[u8]) -> [Block; 2] {
    let parts = || (1_u64..).zip(report.chunks(REPORT_PART_BYTES));
    let requested = context.query.number("part").max(1);
    let (shown, bytes) =
        parts().take_while(|(number, _)| *number <= requested).last().unwrap_or_default();
    let buttons = parts().map(|(number, _)| {
        let url = context.query.url_with(&[("part", &number.to_string())]);
        Button::link(format!("Part {number}"), url).current(number == shown)
    });
    [
        Block::Buttons(buttons.collect()),
        Block::Verbatim(String::from_utf8_lossy(bytes).into_owned()),
    ]
}
