//! Tables with server-side filtering, sorting and pagination, so a page stays small and needs no
//! script.
//!
//! A table's state is in the URL, in fields that begin with its name. For example,
//! `?nodes.filter=east&nodes.sort=-Checkouts&nodes.page=2` shows the second page of the rows that
//! contain "east", with the most checkouts first.

use std::cmp::Ordering;

use super::{Cell, Form, FormField, Input};
use crate::query::PageQuery;

/// With this many rows, a table takes about 30 kB.
pub const ROWS_PER_PAGE: usize = 50;
/// A table with fewer rows can be read at a glance, and gets no filter.
const MIN_ROWS_FOR_FILTER: usize = 12;

#[derive(Debug)]
pub struct Table {
    /// The table's name for screen readers. It is also the prefix of its fields in the URL.
    pub(super) name: &'static str,
    pub(super) headers: Vec<ColumnHeader>,
    pub rows: Vec<Vec<Cell>>,
    /// The text that is shown instead of the table if it has no rows.
    pub(super) empty: &'static str,
    pub(super) filter: Option<Form>,
    pub(super) pages: Option<Pagination>,
    page_size: usize,
}

/// A column and its label. Numbers are aligned to the right, and a phone omits minor columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column<'a> {
    Text(&'a str),
    Number(&'a str),
    MinorText(&'a str),
    MinorNumber(&'a str),
}

#[derive(Debug)]
pub(super) struct ColumnHeader {
    pub(super) label: String,
    pub(super) is_numeric: bool,
    pub(super) is_minor: bool,
    /// The link that sorts by this column.
    pub(super) href: Option<String>,
    /// `ascending` or `descending`, if the table is sorted by this column.
    pub(super) order: Option<&'static str>,
}

#[derive(Debug)]
pub(super) struct Pagination {
    pub(super) text: String,
    pub(super) first: Option<String>,
    pub(super) previous: Option<String>,
    pub(super) next: Option<String>,
}

impl Table {
    /// A table that shows all its rows.
    pub fn new<R: Into<Vec<Cell>>>(
        name: &'static str,
        columns: &[Column<'_>],
        rows: impl IntoIterator<Item = R>,
    ) -> Self {
        let headers = columns.iter().copied().map(ColumnHeader::new).collect();
        let rows = rows.into_iter().map(Into::into).collect();
        Self {
            name,
            headers,
            rows,
            empty: "None.",
            filter: None,
            pages: None,
            page_size: ROWS_PER_PAGE,
        }
    }

    /// A table that gets its rows from [`Table::fill_page`].
    pub fn without_rows(name: &'static str, columns: &[Column<'_>]) -> Self {
        Self::new::<Vec<Cell>>(name, columns, [])
    }

    /// The label of each column, and whether it has numbers.
    pub fn labels(&self) -> impl Iterator<Item = (&str, bool)> {
        self.headers.iter().map(|header| (header.label.as_str(), header.is_numeric))
    }

    pub fn with_empty_text(self, empty: &'static str) -> Self {
        Self { empty, ..self }
    }

    /// For rows that are expensive to compute.
    pub fn with_page_size(self, rows: usize) -> Self {
        Self { page_size: rows.max(1), ..self }
    }

    /// Filters and sorts the rows as the URL says, and keeps only the rows of the requested page.
    pub fn apply_query(mut self, query: &PageQuery) -> Self {
        self.filter(query, self.rows.len());
        let total_rows = self.rows.len();
        self.sort(query, total_rows);
        let page = self.shown_page(query, total_rows);
        self.rows.truncate((page + 1) * self.page_size);
        self.rows.drain(..page * self.page_size);
        self.with_pagination(query, page, total_rows)
    }

    /// Like [`Table::apply_query`] with a row for each item. Unless the URL filters or sorts, it
    /// makes only the rows of the requested page.
    pub fn fill_page<T, R: Into<Vec<Cell>>>(
        mut self,
        items: &[T],
        to_row: impl Fn(&T) -> R,
        query: &PageQuery,
    ) -> Self {
        let is_set = |setting| !query.text(&self.query_key(setting)).is_empty();
        if items.len() <= self.page_size || is_set("filter") || is_set("sort") {
            self.rows = items.iter().map(|item| to_row(item).into()).collect();
            return self.apply_query(query);
        }
        let page = self.shown_page(query, items.len());
        let shown = items.iter().skip(page * self.page_size).take(self.page_size);
        self.rows = shown.map(|item| to_row(item).into()).collect();
        self.filter(query, items.len());
        self.sort(query, items.len());
        self.with_pagination(query, page, items.len())
    }

    /// The requested page, or the last one if there are fewer.
    fn shown_page(&self, query: &PageQuery, total_rows: usize) -> usize {
        Self::requested_page(self.name, query).min(total_rows.saturating_sub(1) / self.page_size)
    }

    /// The page of a table that the URL asks for. The result counts from 0, and the URL from 1.
    pub fn requested_page(name: &str, query: &PageQuery) -> usize {
        let page = query.number(&format!("{name}.page")).saturating_sub(1);
        u16::try_from(page).unwrap_or(u16::MAX).into()
    }

    /// Adds the links to other pages. The table must contain only the rows of `page`.
    pub fn with_pagination(mut self, query: &PageQuery, page: usize, total_rows: usize) -> Self {
        let link =
            |page: usize| query.url_with(&[(&self.query_key("page"), &(page + 1).to_string())]);
        let first = page * self.page_size;
        let end = first + self.rows.len();
        self.pages = (self.rows.len() < total_rows).then(|| Pagination {
            text: format!("Rows {} to {end} of {total_rows}", first + 1),
            first: None,
            previous: page.checked_sub(1).map(link),
            next: (end < total_rows).then(|| link(page + 1)),
        });
        self
    }

    /// Adds the links for a list whose length is not known. The URL's field `NAME.from` says where
    /// a page begins, and `next` is its value for the next page.
    pub fn with_cursor(mut self, query: &PageQuery, next: Option<i64>) -> Self {
        let link = |from: &str| query.url_with(&[(&self.query_key("from"), from)]);
        let first = (Self::requested_cursor(self.name, query) > 0).then(|| link(""));
        let next = next.map(|from| link(&from.to_string()));
        let text = if next.is_some() { "There are more." } else { "These are the last." };
        self.pages = (first.is_some() || next.is_some()).then(|| Pagination {
            text: text.to_owned(),
            first,
            previous: None,
            next,
        });
        self
    }

    /// Whether the table has no rows, and no filter or link that leads to any.
    pub fn is_blank(&self) -> bool {
        self.rows.is_empty() && self.filter.is_none() && self.pages.is_none()
    }

    /// The cursor in the URL, which is 0 for the first page.
    pub fn requested_cursor(name: &str, query: &PageQuery) -> i64 {
        u32::try_from(query.number(&format!("{name}.from"))).unwrap_or(u32::MAX).into()
    }

    /// Adds a column after pagination, so that its cells are computed only for the shown rows.
    pub fn add_column(&mut self, column: Column<'_>, cell: impl Fn(&[Cell]) -> Cell) {
        self.headers.push(ColumnHeader::new(column));
        self.rows.iter_mut().for_each(|row| row.push(cell(row)));
    }

    /// Inserts a column that only some tables of this kind need. `cells` has one for each row.
    pub fn insert_column(
        &mut self,
        position: usize,
        column: Column<'_>,
        cells: impl Iterator<Item = Cell>,
    ) {
        self.headers.insert(position, ColumnHeader::new(column));
        self.rows.iter_mut().zip(cells).for_each(|(row, cell)| row.insert(position, cell));
    }

    /// Adds the filter form, and keeps the rows in which a cell contains the text, ignoring case.
    fn filter(&mut self, query: &PageQuery, total_rows: usize) {
        let field = self.query_key("filter");
        let filter_text = query.text(&field);
        if total_rows < MIN_ROWS_FOR_FILTER && filter_text.is_empty() {
            return;
        }
        self.filter = Some(Form {
            action: query.path.clone(),
            hidden: query.fields_except(&[&field, &self.query_key("page")]),
            fields: vec![FormField::new(
                &field,
                format!("Filter {}", self.name),
                filter_text,
                Input::Optional,
            )],
            submit: "Filter".to_owned(),
            token: None,
        });
        if !filter_text.is_empty() {
            let needle = filter_text.to_lowercase();
            self.rows.retain(|row| {
                let mut texts = row.iter().flat_map(|cell| cell.detail.iter().chain([&cell.text]));
                texts.any(|text| text.to_lowercase().contains(&needle))
            });
            self.empty = "No row contains this text.";
        }
    }

    /// Sorts by the column that the URL names, where a leading minus means descending. Also gives
    /// each header the link that sorts by it.
    fn sort(&mut self, query: &PageQuery, total_rows: usize) {
        let sort_field = self.query_key("sort");
        let page_field = self.query_key("page");
        let requested_order = query.text(&sort_field);
        let (label, is_descending) = requested_order
            .strip_prefix('-')
            .map_or((requested_order, false), |label| (label, true));
        for (column, header) in self.headers.iter_mut().enumerate() {
            let is_sorted = header.label == label;
            // A click on the sorted column reverses its order. A click on another column sorts
            // numbers in descending order, and text in ascending order.
            let descends_next = if is_sorted { !is_descending } else { header.is_numeric };
            let next_order = format!("{}{}", if descends_next { "-" } else { "" }, header.label);
            // A column gets no sort link if all its cells have the same text, as with buttons.
            // Rows that were not made may differ.
            let may_differ = self.rows.len() < total_rows
                || self
                    .rows
                    .array_windows()
                    .any(|[first, second]| first[column].text != second[column].text);
            header.href = may_differ
                .then(|| query.url_with(&[(&sort_field, &next_order), (&page_field, "")]));
            if is_sorted {
                header.order = Some(if is_descending { "descending" } else { "ascending" });
                self.rows.sort_by(|left, right| {
                    let order = compare_cells(&left[column], &right[column]);
                    if is_descending { order.reverse() } else { order }
                });
            }
        }
    }

    fn query_key(&self, setting: &str) -> String {
        format!("{}.{setting}", self.name)
    }
}

impl ColumnHeader {
    fn new(column: Column<'_>) -> Self {
        let (label, is_numeric, is_minor) = match column {
            Column::Text(label) => (label, false, false),
            Column::Number(label) => (label, true, false),
            Column::MinorText(label) => (label, false, true),
            Column::MinorNumber(label) => (label, true, true),
        };
        Self { label: label.to_owned(), is_numeric, is_minor, href: None, order: None }
    }

    pub(super) fn classes(&self, cell: Option<&Cell>) -> String {
        let classes = [
            (self.is_numeric, "n"),
            (self.is_minor, "minor"),
            (cell.is_some_and(Cell::may_wrap), "wrap"),
        ];
        classes
            .iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, class)| *class)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

fn compare_cells(left: &Cell, right: &Cell) -> Ordering {
    (left.sort_key, &left.text).cmp(&(right.sort_key, &right.text))
}

#[cfg(test)]
mod tests {
    use super::Column::{Number, Text};
    use super::*;

    fn table_for_url(url: &str) -> Table {
        let rows = (1..=120).map(|number| voice_row(&number));
        Table::new("voices", &[Text("Name"), Number("Units")], rows)
            .apply_query(&PageQuery::from_url(url))
    }

    fn voice_row(number: &u64) -> [Cell; 2] {
        [format!("Voice-{number}").into(), (*number).into()]
    }

    #[test]
    fn a_filled_page_is_the_same_and_makes_other_rows_only_to_filter_or_sort() {
        for (url, expected_rows_made) in [
            ("/", 50),
            ("/?voices.page=9", 20),
            ("/?voices.sort=-Units&voices.page=2", 120),
            ("/?voices.filter=voice-11", 120),
        ] {
            let rows_made = std::cell::Cell::new(0);
            let to_row = |number: &u64| {
                rows_made.set(rows_made.get() + 1);
                voice_row(number)
            };
            let table = Table::without_rows("voices", &[Text("Name"), Number("Units")]);
            let table =
                table.fill_page(&Vec::from_iter(1..=120), to_row, &PageQuery::from_url(url));
            assert_eq!(format!("{table:?}"), format!("{:?}", table_for_url(url)), "{url}");
            assert_eq!(rows_made.get(), expected_rows_made, "{url}");
        }
    }

    #[test]
    fn all_rows_are_filtered_and_sorted_before_they_are_paginated() {
        // The URL, the units in the first row, and the number of rows.
        for (url, first, rows) in [
            ("/", "1", 50),
            ("/?voices.page=3", "101", 20),
            ("/?voices.page=99999999999", "101", 20),
            ("/?voices.sort=-Units&voices.page=2", "70", 50),
            ("/?voices.sort=-Name", "99", 50),
            ("/?voices.filter=voice-11&voices.sort=-Units", "119", 11),
        ] {
            let table = table_for_url(url);
            assert_eq!((&*table.rows[0][1].text, table.rows.len()), (first, rows), "{url}");
        }
        let pages = table_for_url("/?voices.sort=Units").pages.unwrap();
        assert_eq!(pages.next.unwrap(), "/?voices.page=2&voices.sort=Units");
    }
}
