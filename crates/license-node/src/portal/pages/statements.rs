//! Monthly statements: their list, the preview of the open month, closing it, and downloads.

use anyhow::Context;
use leasehold_pages::{
    Block, Button, Cell, Concern, Form, FormField, Input, Page, Section, Table, Tone,
};

use super::cells::{count_cell, installation_url, text_cell, time_cell};
use super::usage::previous_month;
use super::visit::{Answer, Visit};
use crate::access::Permission::CloseMonths;
use crate::billing::{Account, Statement};
use crate::calendar::{Month, today};
use crate::statement_csv::write_csv;

/// A section for the start page, if the month after the newest statement has ended.
pub(super) async fn reminder(visit: &Visit) -> anyhow::Result<Option<Section>> {
    let today = today()?;
    let next = visit.office.statements().await?.last().and_then(|newest| newest.month.next());
    Ok(next.filter(|month| month.last_day < today).map(|month| {
        let concern =
            Concern::new(Tone::Plain, format!("{month} has ended, and is not closed."), "");
        let concern = concern.with_buttons([Button::link("Preview the statement", url("", month))]);
        Section::new("Billing", [Block::Concerns(vec![concern])])
    }))
}

pub(super) async fn list_page(visit: &Visit) -> anyhow::Result<Page> {
    let closed = visit.office.statements().await?;
    let next = match closed.last() {
        Some(newest) => newest.month.next(),
        None => Month::of(today()?).and_then(previous_month),
    };
    let next = next.context("no month follows the newest statement")?.to_string();
    let fields = vec![visit.field("month", "Month", &next, Input::Required)];
    let form =
        Form { action: "/statement".into(), fields, submit: "Preview".into(), ..Form::default() };
    let note = "Close a month some days after its end, when most clusters have reported.";
    let rows = closed.iter().rev().map(|summary| {
        [
            Cell::from(summary.month.to_string()).with_link(url("", summary.month)),
            time_cell(summary.closed_at.as_second()),
            Cell::buttons(downloads(summary.month)),
            count_cell(summary.row_count),
            count_cell(summary.unreported_count),
        ]
    });
    let headers = ["Month", "Closed", "Files", "#Rows", "#Clusters not reported"];
    let table = Table::new("months", &headers, rows).apply_query(&visit.fields);
    Ok(Page::new(
        "Statements",
        [
            Section::new("Next statement", [Block::Note(note.into()), Block::Form(form)]),
            Section::new("Closed months", [Block::Table(table)]),
        ],
    ))
}

/// A closed statement or the preview of an open one, as a page or a file.
pub(super) async fn show(visit: &Visit) -> anyhow::Result<Answer> {
    let month: Month = visit.parse("month")?;
    let office = &visit.office;
    let is_closed = office.statements().await?.iter().any(|summary| summary.month == month);
    let (statement, name) = if is_closed {
        (office.statement(month, None).await?, format!("statement-{month}"))
    } else {
        (office.preview_statement(month).await?, format!("preview-{month}"))
    };
    Ok(match visit.fields.path.as_str() {
        "/statement.csv" => {
            let mut csv = Vec::new();
            write_csv(&statement, &mut csv)?;
            Answer::file(&(name + ".csv"), "text/csv; charset=utf-8", csv)
        }
        "/statement.json" => {
            Answer::file(&(name + ".json"), "application/json", serde_json::to_vec(&statement)?)
        }
        _ => Answer::Page(page(visit, &statement)?),
    })
}

pub(super) async fn close(visit: &Visit) -> anyhow::Result<Answer> {
    visit.check_consent("final")?;
    let statement = visit.office.close_statement(visit.parse("month")?).await?;
    Ok(Answer::saved(&url("", statement.month)))
}

fn page(visit: &Visit, statement: &Statement) -> anyhow::Result<Page> {
    let month = statement.month;
    let state = if statement.is_preview {
        Block::notice(
            Tone::Plain,
            "This is a preview. Reports that arrive before you close the month change it.",
        )
    } else {
        Block::notice(
            Tone::Good,
            format!("Closed on {}.", time_cell(statement.closed_at.as_second()).text),
        )
    };
    let mut sections = vec![
        Section::new("State", [state, Block::Buttons(downloads(month).into())]),
        Section::new("Usage", usage_blocks(visit, statement)),
    ];
    if !statement.unreported.is_empty() {
        let rows = statement.unreported.iter().map(|row| {
            [
                account_cell(&row.account),
                Cell::from(&row.account.cluster),
                time_cell(row.last_report.as_second()),
            ]
        });
        let table = Table::new("clusters", &["Installation", "Cluster", "Last report"], rows);
        let note = Block::Note(
            "Usage that comes after the month is closed is in the next statement.".into(),
        );
        sections.push(Section::new(
            "No report since the end of the month",
            [note, Block::Table(table.apply_query(&visit.fields))],
        ));
    }
    if statement.is_preview {
        let block = if month.last_day < today()? {
            let consent = FormField::new(
                "final",
                "I know that a closed statement never changes",
                "",
                Input::Consent,
            );
            visit.form(
                CloseMonths,
                &[("month", &month.to_string())],
                vec![consent],
                &format!("Close {month}"),
            )
        } else {
            Block::Text(format!("{month} has not ended yet (UTC)."))
        };
        sections.push(Section::new("Close the month", [block]));
    }
    Ok(Page::new(format!("Statement {month}"), sections))
}

fn usage_blocks(visit: &Visit, statement: &Statement) -> Vec<Block> {
    let rows = statement.rows.iter().map(|row| {
        [
            account_cell(&row.account),
            row.feature.as_str().into(),
            row.kind.to_string().into(),
            row.period.as_str().into(),
            count_cell(row.recognitions),
            count_cell(row.syntheses),
            count_cell(row.cpa_results),
        ]
    });
    let headers = [
        "Installation",
        "Feature",
        "Kind",
        "Period",
        "#Recognitions",
        "#Syntheses",
        "#CPA results",
    ];
    let note = if statement.previous.is_some() {
        "“Earlier” is usage that came late or has no day. A negative number is a credit."
    } else {
        "This is the first statement, so “earlier” is all older usage, even if you have billed it."
    };
    vec![
        Block::Note(note.into()),
        Block::Table(Table::new("rows", &headers, rows).apply_query(&visit.fields)),
    ]
}

fn account_cell(Account { customer, installation, name, .. }: &Account) -> Cell {
    text_cell(&format!("{customer}, {name}")).with_link(installation_url(*installation))
}

fn downloads(month: Month) -> [Button; 2] {
    [
        Button::link("Download CSV", url(".csv", month)),
        Button::link("Download JSON", url(".json", month)),
    ]
}

fn url(extension: &str, month: Month) -> String {
    format!("/statement{extension}?month={month}")
}
