//! Server-rendered pages, for the operators' dashboard and the vendor's License Node.
//!
//! A [`Page`] is data, and only the templates write HTML. They escape every text, so user input can't
//! become markup. This crate knows no users, roles or sources of data.

pub mod assets;
pub mod http;
mod query;
mod view;

pub use query::{PageQuery, build_url, relative};
pub use view::{
    Block, Button, Cell, Column, ConcernView, Form, FormField, Headline, HtmlDocument, Icon, Input,
    LiveFragment, LiveUpdates, MenuGroup, Page, PageFrame, Prose, ROWS_PER_PAGE, Section, Table,
    Tone, chart, incident, map, matrix, to_sentence,
};
