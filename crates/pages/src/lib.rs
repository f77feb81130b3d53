//! Server-rendered pages, for the operators' dashboard and the vendor's License Node.
//!
//! A [`Page`] is data, and only the templates write HTML. They escape every text, so user input can't
//! become markup. This crate knows no users, roles or sources of data.

pub mod http;
mod query;
mod view;

pub use query::{PageQuery, build_url};
pub use view::{
    Block, Button, Cell, Concern, Form, FormField, Headline, HtmlDocument, Input, LiveFragment,
    Page, PageFrame, ROWS_PER_PAGE, Section, Table, Tone, chart,
};
