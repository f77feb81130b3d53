//! The texts, links and table cells that several pages share.

use leasehold_office::calendar::timestamp;
use leasehold_office::store::sales::Installation;
use leasehold_office::store::search::InstallationLabel;
use leasehold_office::text::{escape_unprintable, join};
use leasehold_pages::{Block, Button, Cell, Page, Section};

pub(super) fn installation_url(id: i64) -> String {
    format!("/installation?id={id}")
}

pub(super) fn customer_url(id: i64) -> String {
    format!("/customer?id={id}")
}

pub(super) fn installation_title(installation: &Installation) -> String {
    escape_unprintable(&format!("{}, {}", installation.customer, installation.name))
}

/// A page with one step of a task, and a link back to its installation.
pub(super) fn task_page(
    installation: &Installation,
    heading: &str,
    mut blocks: Vec<Block>,
) -> Page {
    blocks.push(back_button(installation));
    Page::new(installation_title(installation), [Section::new(heading, blocks)])
}

pub(super) fn back_button(installation: &Installation) -> Block {
    Block::Buttons(vec![Button::link(
        "Back to the installation",
        installation_url(installation.id),
    )])
}

pub(super) fn installation_cell(label: &InstallationLabel) -> Cell {
    text_cell(&format!("{}, {}", label.customer, label.name)).with_link(installation_url(label.id))
}

/// A text from a person or a cluster, in one line and without invisible characters.
pub(super) fn text_cell(text: &str) -> Cell {
    (!text.is_empty()).then(|| join(text.lines().map(escape_unprintable))).into()
}

pub(super) fn time_cell(unix_s: i64) -> Cell {
    Cell::time(timestamp(unix_s).strftime("%Y-%m-%d %H:%M UTC").to_string(), unix_s)
}

/// A number that may be negative.
pub(super) fn count_cell(count: i64) -> Cell {
    Cell::with_sort_key(count.to_string(), count.abs_diff(i64::MIN))
}
