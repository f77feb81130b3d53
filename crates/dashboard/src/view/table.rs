//! Tables. The node filters, sorts and pages them, so a page stays small and needs no script.

use std::cmp::Ordering;

use super::{Cell, Form, FormField, Input};
use crate::query::PageQuery;

/// With this many rows, a table takes about 30 kB.
pub(crate) const ROWS_PER_PAGE: usize = 50;
/// A table with fewer rows can be read at a glance, and gets no filter.
const MIN_ROWS_FOR_FILTER: usize = 12;

#[derive(Debug)]
pub(crate) struct Table {
    /// Names the table for screen readers, and its fields in the URL.
    pub(super) name: &'static str,
    pub(super) heads: Vec<ColumnHeader>,
    pub(crate) rows: Vec<Vec<Cell>>,
    /// What stands there instead of a table without rows.
    pub(super) empty: &'static str,
    pub(super) filter: Option<Form>,
    pub(super) pages: Option<Pagination>,
}

#[derive(Debug)]
pub(super) struct ColumnHeader {
    pub(super) label: String,
    pub(super) is_numeric: bool,
    /// The link that sorts by this column.
    pub(super) href: Option<String>,
    /// `ascending` or `descending`, if the table is sorted by this column.
    pub(super) order: Option<&'static str>,
}

#[derive(Debug)]
pub(super) struct Pagination {
    pub(super) text: String,
    pub(super) previous: Option<String>,
    pub(super) next: Option<String>,
}

impl Table {
    /// A table that shows all its rows. A head that begins with `#` is for numbers.
    pub(crate) fn new<R: Into<Vec<Cell>>>(
        name: &'static str,
        heads: &[&str],
        rows: impl IntoIterator<Item = R>,
    ) -> Self {
        let (heads, rows) = (
            heads.iter().map(|it| ColumnHeader::new(it)).collect(),
            rows.into_iter().map(Into::into),
        );
        Self { name, heads, rows: rows.collect(), empty: "None.", filter: None, pages: None }
    }

    pub(crate) fn with_empty_text(self, empty: &'static str) -> Self {
        Self { empty, ..self }
    }

    /// Filters and sorts the rows as the URL says, and keeps those of one page.
    pub(crate) fn apply_query(mut self, query: &PageQuery) -> Self {
        self.filter(query);
        self.sort(query);
        let count = self.rows.len();
        let last_page = count.saturating_sub(1) / ROWS_PER_PAGE;
        let page = Self::requested_page(self.name, query).min(last_page);
        self.rows.truncate((page + 1) * ROWS_PER_PAGE);
        self.rows.drain(..page * ROWS_PER_PAGE);
        self.with_pagination(query, page, count)
    }

    /// The page of a table that the URL asks for. The first one is 0.
    pub(crate) fn requested_page(name: &str, query: &PageQuery) -> usize {
        let page = query.number(&format!("{name}.page")).saturating_sub(1);
        u16::try_from(page).unwrap_or(u16::MAX).into()
    }

    /// Adds the links to other pages. The table has the rows of `page`, of `count` rows in all.
    pub(crate) fn with_pagination(mut self, query: &PageQuery, page: usize, count: usize) -> Self {
        let link =
            |page: usize| query.url_with(&[(&self.query_key("page"), &(page + 1).to_string())]);
        let (first, end) = (page * ROWS_PER_PAGE, page * ROWS_PER_PAGE + self.rows.len());
        self.pages = (self.rows.len() < count).then(|| Pagination {
            text: format!("Rows {} to {end} of {count}", first + 1),
            previous: page.checked_sub(1).map(link),
            next: (end < count).then(|| link(page + 1)),
        });
        self
    }

    /// Adds a column after the table was arranged, so that only the shown rows cost anything.
    pub(crate) fn add_column(&mut self, label: &str, cell: impl Fn(&[Cell]) -> Cell) {
        self.heads.push(ColumnHeader::new(label));
        self.rows.iter_mut().for_each(|row| row.push(cell(row)));
    }

    fn filter(&mut self, query: &PageQuery) {
        let field = self.query_key("filter");
        let typed = query.text(&field);
        if self.rows.len() < MIN_ROWS_FOR_FILTER && typed.is_empty() {
            return;
        }
        self.filter = Some(Form {
            action: query.path.clone(),
            hidden: query.fields_except(&[&field, &self.query_key("page")]),
            fields: vec![FormField::new(
                &field,
                format!("Filter {}", self.name),
                typed,
                Input::Optional,
            )],
            submit: "Filter".to_owned(),
            token: None,
        });
        if !typed.is_empty() {
            let wanted = typed.to_lowercase();
            self.rows.retain(|row| row.iter().any(|it| it.text.to_lowercase().contains(&wanted)));
            self.empty = "No row contains this text.";
        }
    }

    /// The URL names the column, with a minus before it for the largest value first.
    fn sort(&mut self, query: &PageQuery) {
        let (field, page) = (self.query_key("sort"), self.query_key("page"));
        let asked = query.text(&field);
        let (label, is_descending) =
            asked.strip_prefix('-').map_or((asked, false), |it| (it, true));
        for (column, head) in self.heads.iter_mut().enumerate() {
            let is_sorted = head.label == label;
            let descends_next = if is_sorted { !is_descending } else { head.is_numeric };
            let next = format!("{}{}", if descends_next { "-" } else { "" }, head.label);
            // A column of buttons has nothing to sort by.
            let differs =
                self.rows.windows(2).any(|rows| rows[0][column].text != rows[1][column].text);
            head.href = differs.then(|| query.url_with(&[(&field, &next), (&page, "")]));
            if is_sorted {
                head.order = Some(if is_descending { "descending" } else { "ascending" });
                self.rows.sort_by(|one, other| {
                    let order = compare_cells(&one[column], &other[column]);
                    if is_descending { order.reverse() } else { order }
                });
            }
        }
    }

    fn query_key(&self, what: &str) -> String {
        format!("{}.{what}", self.name)
    }
}

impl ColumnHeader {
    fn new(label: &str) -> Self {
        let is_numeric = label.starts_with('#');
        Self {
            label: label.trim_start_matches('#').to_owned(),
            is_numeric,
            href: None,
            order: None,
        }
    }
}

fn compare_cells(one: &Cell, other: &Cell) -> Ordering {
    (one.sort_key, &one.text).cmp(&(other.sort_key, &other.text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table_for_url(url: &str) -> Table {
        let rows = (1..=120_u64).map(|number| [format!("Voice-{number}").into(), number.into()]);
        Table::new("voices", &["Name", "#Units"], rows).apply_query(&PageQuery::from_url(url))
    }

    #[test]
    fn all_rows_are_filtered_and_sorted_before_a_page_is_cut_out() {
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
