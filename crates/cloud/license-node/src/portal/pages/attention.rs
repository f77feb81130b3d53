//! The start page, which lists what needs attention at all installations, and the page of events.

use leasehold_office::calendar::{DAY_S, now_s, timestamp, today};
use leasehold_office::notices::contracts::FIRST_NOTICE_DAYS;
use leasehold_office::notices::silence::{LAST_NOTICE_DAYS, SILENT_AFTER_S};
use leasehold_office::notices::tokens::due_notice;
use leasehold_office::store::jobs::{self, BackupAge};
use leasehold_office::store::search::{self, ContractEnd, EventScope, PAGE_ROWS};
use leasehold_office::store::{Connection, tokens, unknown_clusters};
use leasehold_office::text::join;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, Page, Section, Table, Tone, to_sentence};
use leasehold_types::entitlement::calendar::UnitCalendar;

use super::cells::{count_cell, installation_cell, text_cell, time_cell};
use super::customers::search_form;
use super::statements;
use super::visit::Visit;

/// For how long an enrollment's notice, an unknown cluster or an ended contract is listed.
const RECENT_DAYS: i64 = 14;

pub(super) async fn page(visit: &Visit) -> anyhow::Result<Page> {
    let mut sections = Vec::from_iter(statements::reminder(visit).await?);
    let mut snapshot = visit.office.store.read().await?;
    let since = now_s() - RECENT_DAYS * DAY_S;
    let notices = EventScope::EnrollmentNoticesSince(since);
    let lists = [
        (
            "Failovers of the database",
            "Go on as after a restore.",
            events_table(visit, &mut snapshot, EventScope::FailoversSince(since)).await?,
        ),
        (
            "Customers who need a new activation code",
            "Their page has the button.",
            events_table(visit, &mut snapshot, EventScope::VoidedCodesSince(since)).await?,
        ),
        (
            "Silent clusters",
            "Call the customer before the days run out.",
            silent_table(visit, &mut snapshot).await?,
        ),
        (
            "Flagged clusters",
            "The installation's page says what to do.",
            flags_table(visit, &mut snapshot).await?,
        ),
        (
            "Refused codes and replaced clusters",
            "Confirm them with the customer.",
            events_table(visit, &mut snapshot, notices).await?,
        ),
        (
            "Clusters that report, but are not enrolled",
            "After a restore, confirm the id with the customer, and run `license-node cluster adopt`.",
            unknown_table(visit, &mut snapshot, since).await?,
        ),
        (
            "Contracts that end",
            "These sets have no successor.",
            contracts_table(visit, &mut snapshot).await?,
        ),
    ];
    for (heading, advice, table) in lists {
        if !table.is_blank() {
            sections.push(Section::new(heading, [Block::Note(advice.into()), Block::Table(table)]));
        }
    }
    sections.extend(tokens_section(&mut snapshot).await?);
    let backup = jobs::backup_age(&mut snapshot).await?;
    if sections.is_empty() && backup.age_s <= BACKUP_OVERDUE_S {
        let text = "No cluster is silent or flagged, and no contract ends soon.";
        sections.push(Section::new("Nothing needs attention", [Block::notice(Tone::Good, text)]));
    }
    sections.push(backup_section(&backup));
    sections.insert(0, Section::new("Find a customer", [search_form(visit)]));
    Ok(Page::new("What needs attention", sections))
}

async fn tokens_section(snapshot: &mut Connection) -> anyhow::Result<Option<Section>> {
    let all = tokens::list(snapshot).await?;
    let due = all.iter().filter_map(|token| due_notice(token, now_s()));
    let blocks: Vec<_> =
        due.map(|due| Block::notice(Tone::Warn, to_sentence(&due.notice.to_string()))).collect();
    Ok((!blocks.is_empty()).then(|| Section::new("Tokens that expire", blocks)))
}

/// A daily backup is half a day late. The alert `LicenseNodeBackupOverdue` has the same limit.
const BACKUP_OVERDUE_S: i64 = 36 * 3_600;

fn backup_section(backup: &BackupAge) -> Section {
    let text = match backup.last_at {
        Some(last_at) => format!(
            "The last backup is {} h old, from {}.",
            backup.age_s / 3_600,
            timestamp(last_at).strftime("%Y-%m-%d %H:%M UTC")
        ),
        None => "No backup is recorded yet.".to_owned(),
    };
    let block = if backup.age_s > BACKUP_OVERDUE_S {
        Block::notice(Tone::Warn, format!("{text} Check the job `license-node-backup`."))
    } else {
        Block::text(text)
    };
    Section::new("Database backup", [block])
}

pub(super) async fn events_page(visit: &Visit) -> anyhow::Result<Page> {
    let table =
        events_table(visit, &mut *visit.office.store.read().await?, EventScope::All).await?;
    Ok(Page::new("Events", [Section::new("Who changed what", [Block::Table(table)])]))
}

pub(super) async fn events_table(
    visit: &Visit,
    snapshot: &mut Connection,
    scope: EventScope,
) -> anyhow::Result<Table> {
    let events = search::events(snapshot, scope, visit.offset("events")).await?;
    let rows = events.rows.iter().map(|event| {
        let tone = if event.is_notice { Tone::Warn } else { Tone::Plain };
        [
            time_cell(event.happened_at),
            text_cell(&event.actor),
            Cell::from(to_sentence(&event.summary)).with_tone(tone),
            event.installation.as_ref().map(installation_cell).into(),
        ]
    });
    let headers = [Text("Time"), Text("Author"), Text("Event"), Text("Installation")];
    let columns = if matches!(scope, EventScope::Installation(_)) { 3 } else { 4 };
    Ok(Table::new("events", &headers[..columns], rows).with_cursor(&visit.fields, events.next))
}

async fn silent_table(visit: &Visit, snapshot: &mut Connection) -> anyhow::Result<Table> {
    let late =
        search::late_clusters(snapshot, SILENT_AFTER_S, today()?, visit.offset("clusters")).await?;
    let rows = late.rows.iter().map(|cluster| {
        [
            installation_cell(&cluster.installation),
            text_cell(&cluster.contact),
            count_cell(cluster.silent_days),
            days_left_cell(cluster.left_days),
        ]
    });
    let headers =
        [Text("Installation"), Text("Contact"), Number("Days silent"), Number("Days left")];
    Ok(Table::new("clusters", &headers, rows).with_cursor(&visit.fields, late.next))
}

async fn flags_table(visit: &Visit, snapshot: &mut Connection) -> anyhow::Result<Table> {
    let flags = search::flags(snapshot, visit.offset("flags")).await?;
    let rows = flags.rows.iter().map(|raised| {
        [
            installation_cell(&raised.installation),
            Cell::from(&raised.flag).with_tone(Tone::Warn),
            time_cell(raised.first_at),
        ]
    });
    Ok(Table::new("flags", &[Text("Installation"), Text("Flag"), Text("Since")], rows)
        .with_cursor(&visit.fields, flags.next))
}

async fn unknown_table(
    visit: &Visit,
    snapshot: &mut Connection,
    since: i64,
) -> anyhow::Result<Table> {
    let clusters = unknown_clusters::list(snapshot).await?;
    let rows = clusters.iter().filter(|cluster| cluster.last_at >= since).map(|cluster| {
        [cluster.id.to_string().into(), time_cell(cluster.first_at), time_cell(cluster.last_at)]
    });
    Ok(Table::new("senders", &[Text("Cluster"), Text("First report"), Text("Last report")], rows)
        .apply_query(&visit.fields))
}

/// Bounds the time of the page if thousands of sets end, and nearly all are renewed.
const CONTRACTS_READ_MAX: i64 = 400;

/// SQL doesn't know which sets have a successor, so this reads on until the page is full.
async fn contracts_table(visit: &Visit, snapshot: &mut Connection) -> anyhow::Result<Table> {
    let today = today()?;
    let days = [-RECENT_DAYS, FIRST_NOTICE_DAYS].map(|days| today.add_days(days).unwrap_or(today));
    let mut rows = Vec::new();
    let first = visit.offset("contracts");
    let mut next = Some(first);
    while let Some(offset) = next
        && rows.len() < PAGE_ROWS
        && offset < first + CONTRACTS_READ_MAX
    {
        let ends = search::contract_ends(snapshot, days, offset).await?;
        next = ends.next;
        for ContractEnd { installation, last_day, sets } in ends.rows {
            if let Some(ending) = UnitCalendar::new(&sets).contract_ends(today).get(&last_day) {
                rows.push([
                    installation_cell(&installation),
                    join(ending).into(),
                    last_day.to_string().into(),
                    days_left_cell(today.days_until(last_day)),
                ]);
            }
        }
    }
    let headers = [Text("Installation"), Text("Sets"), Text("Last day"), Number("Days left")];
    let table = Table::new("contracts", &headers, rows)
        .with_empty_text("The contracts of this page are all renewed.");
    Ok(table.with_cursor(&visit.fields, next))
}

pub(super) fn days_left_cell(days: i64) -> Cell {
    match days {
        ..0 => Cell::from("none").with_tone(Tone::Bad),
        0..=LAST_NOTICE_DAYS => count_cell(days).with_tone(Tone::Warn),
        _ => count_cell(days),
    }
}
