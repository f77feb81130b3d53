//! Monthly statements: their list, the preview of the open month, closing it, and downloads.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context;
use leasehold_office::access::Permission::CloseMonths;
use leasehold_office::billing::by_set::{SetRow, UNDELIVERED_NOTE};
use leasehold_office::billing::csv::write_csv;
use leasehold_office::billing::{
    Account, Statement, StatementRow, UnreportedCluster, first_month_warning,
};
use leasehold_office::calendar::{Month, today};
use leasehold_office::operations::Office;
use leasehold_office::store::sales::{self, CustomerKey};
use leasehold_office::text::{join, quoted};
use leasehold_pages::Column::{self, Number, Text};
use leasehold_pages::{
    Block, Button, Cell, ConcernView, Form, FormField, Input, Page, ROWS_PER_PAGE, Section, Table,
    Tone, build_url, to_sentence,
};
use tokio::sync::Mutex;

use super::cells::{count_cell, installation_url, text_cell, time_cell};
use super::usage::previous_month;
use super::visit::{Answer, Visit};

/// Of a customer's name, in the name of a file. File systems allow 255 bytes, and a letter has up to four.
const FILE_NAME_CHARACTERS_MAX: usize = 50;

/// Bounds what statements cost a server.
#[derive(Default)]
pub(super) struct StatementLoader {
    /// Computing a statement holds a connection for a second or more, so requests take turns.
    turn: Mutex<()>,
    /// The closed statement that was read last. Parsing it again for each page would be slow.
    cached: Mutex<Option<Arc<Statement>>>,
}

/// Today's names of the customers that the typed filter means.
#[derive(Default)]
struct CustomerFilter {
    /// The one whose rows are shown.
    chosen: Option<String>,
    others: Vec<String>,
}

impl StatementLoader {
    async fn load(&self, office: &Office, month: Month) -> anyhow::Result<Arc<Statement>> {
        let closed = office.statements().await?;
        let Some(summary) = closed.iter().find(|summary| summary.month == month) else {
            let _turn = self.turn.lock().await;
            return Ok(Arc::new(office.preview_statement(month).await?));
        };
        let mut cached = self.cached.lock().await;
        // After a failover that lost a statement, its month may have been closed again.
        if let Some(statement) = &*cached
            && (statement.month, statement.closed_at) == (month, summary.closed_at)
        {
            return Ok(Arc::clone(statement));
        }
        let statement = Arc::new(office.statement(month, None).await?);
        Ok(Arc::clone(cached.insert(statement)))
    }
}

/// A section for the start page, if the month after the newest statement has ended.
pub(super) async fn reminder(visit: &Visit) -> anyhow::Result<Option<Section>> {
    let today = today()?;
    let next = visit.office.statements().await?.last().and_then(|newest| newest.month.next());
    Ok(next.filter(|month| month.last_day < today).map(|month| {
        let concern =
            ConcernView::new(Tone::Plain, format!("{month} has ended, and is not closed."), "");
        let concern =
            concern.with_buttons([Button::link("Preview the statement", url("", month, None))]);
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
            Cell::from(summary.month.to_string()).with_link(url("", summary.month, None)),
            time_cell(summary.closed_at.as_second()),
            Cell::buttons(downloads(summary.month, None)),
            count_cell(summary.row_count),
            count_cell(summary.unreported_count),
        ]
    });
    let headers = [
        Text("Month"),
        Text("Closed"),
        Text("Files"),
        Number("Rows"),
        Number("Clusters not reported"),
    ];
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
pub(super) async fn show(visit: &Visit, loader: &StatementLoader) -> anyhow::Result<Answer> {
    let month: Month = visit.parse("month")?;
    let mut statement = loader.load(&visit.office, month).await?;
    let mut name =
        format!("{}-{month}", if statement.is_preview { "preview" } else { "statement" });
    let mut filter = CustomerFilter::default();
    if visit.has_text("customer") {
        let text = visit.fields.text("customer");
        if visit.fields.path == "/statement" {
            let mut found = visit.office.find_customers(&statement, text).await?;
            filter.chosen = if found.len() == 1 { found.pop_first() } else { found.take(text) };
            filter.others.extend(found);
        } else {
            filter.chosen = Some(text.to_owned());
        }
        statement = Arc::new(match &filter.chosen {
            Some(chosen) => {
                name += &file_name_part(visit, chosen).await?;
                visit.office.part_of_customer(&statement, chosen).await?
            }
            None => statement.part(text, &BTreeSet::new()),
        });
    }
    Ok(match visit.fields.path.as_str() {
        "/statement.csv" => {
            let mut csv = Vec::new();
            let by_set = visit.fields.text("by_set") == "true";
            write_csv(&statement, by_set, &mut csv)?;
            let ending = if by_set { "-by-set.csv" } else { ".csv" };
            Answer::file(&(name + ending), "text/csv; charset=utf-8", csv)
        }
        "/statement.json" => {
            Answer::file(&(name + ".json"), "application/json", serde_json::to_vec(&*statement)?)
        }
        _ => Answer::Page(page(visit, &statement, &filter)?),
    })
}

/// The number tells customers apart whose names are similar, or too long.
async fn file_name_part(visit: &Visit, name: &str) -> anyhow::Result<String> {
    let mut snapshot = visit.office.store.read().await?;
    let id = sales::customer(&mut snapshot, CustomerKey::Name(name)).await?.id;
    let name: String = name.chars().take(FILE_NAME_CHARACTERS_MAX).collect();
    Ok(format!("-{}-{id}", name.replace('.', " ")))
}

pub(super) async fn close(visit: &Visit, loader: &StatementLoader) -> anyhow::Result<Answer> {
    visit.check_consent("final")?;
    if visit.office.statements().await?.is_empty() {
        visit.check_consent("first")?;
    }
    let _turn = loader.turn.lock().await;
    let statement = visit.office.close_statement(visit.parse("month")?).await?;
    Ok(Answer::saved(&url("", statement.month, None)))
}

fn page(visit: &Visit, statement: &Statement, filter: &CustomerFilter) -> anyhow::Result<Page> {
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
        Section::new("State", [state].into_iter().chain(scope_blocks(visit, statement, filter))),
        Section::new("Usage", usage_blocks(visit, statement)),
    ];
    if statement.sets.iter().any(|row| row.set.is_some()) {
        sections.push(Section::new("By license set", set_blocks(visit, statement)));
    }
    sections.extend(undelivered_section(visit, statement));
    if !statement.unreported.is_empty() {
        let cells = |row: &UnreportedCluster| {
            [
                account_cell(&row.account),
                Cell::from(&row.account.cluster),
                time_cell(row.last_report.as_second()),
            ]
        };
        let headers = [Text("Installation"), Text("Cluster"), Text("Last report")];
        let table = paged_table(visit, "clusters", &headers, &statement.unreported, cells);
        let note = Block::Note(
            "Usage that comes after the month is closed is in the next statement.".into(),
        );
        sections.push(Section::new(
            "No report since the end of the month",
            [note, Block::Table(table)],
        ));
    }
    if statement.is_preview {
        sections.push(Section::new("Close the month", closing_blocks(visit, statement)?));
    }
    Ok(Page::new(format!("Statement {month}"), sections))
}

fn closing_blocks(visit: &Visit, statement: &Statement) -> anyhow::Result<Vec<Block>> {
    let month = statement.month;
    if month.last_day >= today()? {
        return Ok(vec![Block::Text(format!("{month} has not ended yet (UTC)."))]);
    }
    if statement.customer.is_some() {
        return Ok(vec![
            Block::text("A month is closed for all customers at once, from its whole preview."),
            Block::Buttons(vec![Button::link("Preview all customers", url("", month, None))]),
        ]);
    }
    let consent = |name, label: &str| FormField::new(name, label, "", Input::Consent);
    let mut blocks = Vec::new();
    let mut fields = vec![consent("final", "I know that a closed statement never changes")];
    if statement.previous.is_none() {
        blocks.push(Block::notice(Tone::Warn, to_sentence(&first_month_warning(month))));
        fields.push(consent("first", &format!("{month} is the first month that we bill")));
    }
    let fingerprint = statement.fingerprint()?;
    let hidden = [("month", &*month.to_string()), ("fingerprint", &fingerprint)];
    blocks.push(visit.form(CloseMonths, &hidden, fields, &format!("Close {month}")));
    Ok(blocks)
}

fn usage_blocks(visit: &Visit, statement: &Statement) -> Vec<Block> {
    let cells = |row: &StatementRow| {
        [
            account_cell(&row.account),
            row.feature.as_str().into(),
            row.kind.to_string().into(),
            row.period.as_str().into(),
            count_cell(row.recognitions),
            count_cell(row.syntheses),
            count_cell(row.cpa_results),
        ]
    };
    let headers = [
        Text("Installation"),
        Text("Feature"),
        Text("Kind"),
        Text("Period"),
        Number("Recognitions"),
        Number("Syntheses"),
        Number("CPA results"),
    ];
    let note = if statement.previous.is_some() {
        "“Earlier” is usage that came late or has no day. A negative number is a credit."
    } else {
        "This is the first statement, so “earlier” is all older usage, even if you have billed it."
    };
    let filter = Form {
        action: "/statement".into(),
        hidden: vec![("month".into(), statement.month.to_string())],
        fields: vec![visit.field("customer", "Customer", "", Input::Optional)],
        submit: "Filter".into(),
        token: None,
    };
    let table = paged_table(visit, "rows", &headers, &statement.rows, cells);
    vec![Block::Note(note.into()), Block::Form(filter), Block::Table(table)]
}

fn set_blocks(visit: &Visit, statement: &Statement) -> [Block; 3] {
    let cells = |row @ SetRow { work, .. }: &SetRow| {
        [
            account_cell(&work.account),
            row.set
                .as_ref()
                .map_or("not known".to_owned(), |set| format!("{set} ({})", work.kind))
                .into(),
            work.feature.as_str().into(),
            work.period.as_str().into(),
            count_cell(work.recognitions),
            count_cell(work.syntheses),
            count_cell(work.cpa_results),
            count_cell(row.burst_seconds),
            count_cell(row.highest_peak()),
            count_cell(row.burst_peak_sum),
        ]
    };
    let headers = [
        Text("Installation"),
        Text("Set"),
        Text("Feature"),
        Text("Period"),
        Number("Recognitions"),
        Number("Syntheses"),
        Number("CPA results"),
        Number("Burst unit-seconds"),
        Number("Highest peak"),
        Number("Sum of daily peaks"),
    ];
    [
        Block::Note(
            "This is the same work as above. Time and peaks are those above the bought units."
                .into(),
        ),
        Block::Table(paged_table(visit, "sets", &headers, &statement.sets, cells)),
        Block::Buttons(vec![Button::link(
            "CSV by set",
            url(".csv", statement.month, statement.customer.as_deref()) + "&by_set=true",
        )]),
    ]
}

/// Says whose rows the page and its downloads have.
fn scope_blocks(visit: &Visit, statement: &Statement, filter: &CustomerFilter) -> Vec<Block> {
    let downloads =
        Block::Buttons(downloads(statement.month, statement.customer.as_deref()).into());
    let Some(customer) = statement.customer.as_deref().map(quoted) else { return vec![downloads] };
    let mut blocks = Vec::new();
    if filter.chosen.is_some() {
        blocks.push(Block::Text(format!("This page and its downloads have only {customer}.")));
        blocks.push(downloads);
    } else if filter.others.is_empty() {
        blocks.push(Block::Text(format!("No customer was found for {customer}.")));
    }
    if !filter.others.is_empty() {
        blocks.push(Block::Text(match filter.chosen {
            Some(_) => format!("When the month was closed, {customer} was the name of:"),
            None => format!("{} customers match {customer}. Choose one:", filter.others.len()),
        }));
        let cells =
            |name: &String| [text_cell(name).with_link(url("", statement.month, Some(name)))];
        let table = paged_table(visit, "customers", &[Text("Customer")], &filter.others, cells);
        blocks.push(Block::Table(table));
    }
    blocks
}

fn undelivered_section(visit: &Visit, statement: &Statement) -> Option<Section> {
    let rows: Vec<&SetRow> =
        statement.sets.iter().filter(|row| !row.undelivered_days.is_empty()).collect();
    let cells = |row: &&SetRow| {
        [
            account_cell(&row.work.account),
            row.set_name().into(),
            row.work.feature.as_str().into(),
            join(&row.undelivered_days).into(),
        ]
    };
    let headers = [Text("Installation"), Text("Set"), Text("Feature"), Text("Days")];
    let table = paged_table(visit, "undelivered", &headers, &rows, cells);
    let note = Block::notice(Tone::Warn, to_sentence(UNDELIVERED_NOTE));
    (!rows.is_empty()).then(|| Section::new("Check for a credit", [note, Block::Table(table)]))
}

/// Makes cells only for the rows that are shown.
fn paged_table<R, const COLUMNS: usize>(
    visit: &Visit,
    name: &'static str,
    headers: &[Column<'_>; COLUMNS],
    rows: &[R],
    cells: impl Fn(&R) -> [Cell; COLUMNS],
) -> Table {
    let last_page = rows.len().saturating_sub(1) / ROWS_PER_PAGE;
    let page = Table::requested_page(name, &visit.fields).min(last_page);
    let shown = rows[page * ROWS_PER_PAGE..].iter().take(ROWS_PER_PAGE).map(cells);
    Table::new(name, headers, shown).with_pagination(&visit.fields, page, rows.len())
}

fn account_cell(Account { customer, installation, name, .. }: &Account) -> Cell {
    text_cell(&format!("{customer}, {name}")).with_link(installation_url(*installation))
}

fn downloads(month: Month, customer: Option<&str>) -> [Button; 2] {
    [
        Button::link("Download CSV", url(".csv", month, customer)),
        Button::link("Download JSON", url(".json", month, customer)),
    ]
}

fn url(extension: &str, month: Month, customer: Option<&str>) -> String {
    let month = month.to_string();
    let fields =
        [("month", month.as_str())].into_iter().chain(customer.map(|name| ("customer", name)));
    build_url(&format!("/statement{extension}"), &fields.collect::<Vec<_>>())
}
