//! The view model of the dashboard. A [`Page`] has [`Section`]s, and a section has [`Block`]s, such
//! as tables, charts and forms. The code of a page builds these values, and the Askama templates in
//! `templates/` turn them into escaped HTML.

mod chart;
mod table;

use askama::Template;
pub(crate) use chart::{Chart, sparkline};
use leasehold_display::{format_call_count, format_rough_duration, format_seconds, to_sentence};
use leasehold_proto::v1::CallCount;
use leasehold_transport::Role;
pub(crate) use table::{ROWS_PER_PAGE, Table};
use tonic::Status;

#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) sections: Vec<Section>,
}

#[derive(Debug)]
pub(crate) struct Section {
    heading: String,
    /// A note that says how old the section's data is. With `None`, the data is as old as the
    /// page's [`Headline`] says.
    age: Option<String>,
    blocks: Vec<Block>,
}

#[derive(Debug)]
pub(crate) enum Block {
    Text(String),
    /// A footnote to the block above it.
    Note(String),
    Concerns(Vec<Concern>),
    /// Names and their values.
    Facts(Vec<(&'static str, Cell)>),
    Table(Table),
    Chart(Chart),
    Form(Form),
    Buttons(Vec<Button>),
    /// Text that is shown exactly as it is.
    Verbatim(String),
    /// The `leasehold` command that shows the same data in a terminal.
    Command(String),
}

/// Something that an operator should know, and what to do about it.
#[derive(Clone, Debug)]
pub(crate) struct Concern {
    pub(crate) tone: Tone,
    pub(crate) what: String,
    pub(crate) advice: String,
    pub(crate) buttons: Vec<Button>,
}

/// The severity of a state. Each tone has a color and a shape, and is always shown with a text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    #[default]
    Plain,
    Good,
    Warn,
    Bad,
}

/// A link to a page, or to the preview of an action.
#[derive(Clone, Debug)]
pub(crate) struct Button {
    pub(crate) label: String,
    pub(crate) href: String,
    /// The role that the action requires, if the user lacks it. The button then says so, and its
    /// preview has no form.
    pub(crate) missing_role: Option<Role>,
}

/// A value in a table, or in a list of facts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cell {
    pub(crate) text: String,
    /// What the cell is sorted by, instead of its text.
    sort_key: Option<u64>,
    tone: Tone,
    href: Option<String>,
    /// If set, the cell has a bar that is filled to this percentage.
    percent: Option<u64>,
    /// The SVG path of a small chart.
    sparkline: Option<String>,
    buttons: Vec<Button>,
}

#[derive(Debug, Default)]
pub(crate) struct Form {
    pub(crate) action: String,
    /// The secret that a POST form sends: the session's CSRF token, or the secret of a sign-in
    /// link. `None` makes it a GET form.
    pub(crate) token: Option<String>,
    /// The names and values of hidden fields.
    pub(crate) hidden: Vec<(String, String)>,
    pub(crate) fields: Vec<FormField>,
    pub(crate) submit: String,
}

#[derive(Debug)]
pub(crate) struct FormField {
    pub(crate) name: String,
    pub(crate) label: String,
    pub(crate) value: String,
    pub(crate) input: Input,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Input {
    Optional,
    Required,
    File,
    /// Values and their labels.
    Choice(Vec<(String, String)>),
}

/// The part of a page that live updates replace.
#[derive(Template)]
#[template(path = "live.html")]
pub(crate) struct LiveFragment<'a> {
    /// `None` if the user is not signed in.
    pub(crate) headline: Option<Headline>,
    pub(crate) page: &'a Page,
}

/// The top of a page: whether phone calls get licenses, and how old the data is.
pub(crate) struct Headline {
    pub(crate) tone: Tone,
    pub(crate) sentence: String,
    /// Which node answered, and how old its numbers are.
    pub(crate) source: String,
    /// When the node answered. `live.js` shows this time if the updates stop.
    pub(crate) time: String,
    /// Whether the node was started with `serve --dev`.
    pub(crate) is_development: bool,
}

/// A whole document.
#[derive(Template)]
#[template(path = "document.html")]
pub(crate) struct HtmlDocument<'a> {
    pub(crate) live: LiveFragment<'a>,
    /// The URL of the page's live updates. `None` if the page is static.
    pub(crate) stream: Option<String>,
    pub(crate) frame: Option<PageFrame<'a>>,
}

/// The header and the menu around the pages of a signed-in user.
pub(crate) struct PageFrame<'a> {
    /// The user's name and role.
    pub(crate) who: String,
    pub(crate) csrf_token: &'a str,
    /// A flash message with the result of the user's last action.
    pub(crate) notice: Option<String>,
    /// The path and title of each page in the menu.
    pub(crate) menu: &'a [(&'a str, &'a str)],
    pub(crate) path: &'a str,
}

impl Page {
    pub(crate) fn new(
        title: impl Into<String>,
        sections: impl IntoIterator<Item = Section>,
    ) -> Self {
        Self { title: title.into(), sections: sections.into_iter().collect() }
    }

    /// A page that says only what went wrong.
    pub(crate) fn failure(title: &str, what: &str, advice: &str) -> Self {
        let concern = Concern::new(Tone::Bad, what, advice);
        Self::new(title, [Section::new("What happened", [Block::Concerns(vec![concern])])])
    }
}

impl Section {
    pub(crate) fn new(heading: impl Into<String>, blocks: impl IntoIterator<Item = Block>) -> Self {
        Self { heading: heading.into(), age: None, blocks: blocks.into_iter().collect() }
    }

    /// A section with the blocks, or with the error of the request that should have produced them.
    pub(crate) fn from_result(
        heading: impl Into<String>,
        blocks: Result<Vec<Block>, Status>,
    ) -> Self {
        Self::new(heading, blocks.unwrap_or_else(|status| vec![Block::failure(&status)]))
    }

    pub(crate) fn with_age(self, age: impl Into<String>) -> Self {
        Self { age: Some(age.into()), ..self }
    }

    /// The HTML id, made from the heading. It is the anchor for links, and lets `live.js` match the
    /// section between two updates.
    fn id(&self) -> String {
        let words = self.heading.split(|character: char| !character.is_ascii_alphanumeric());
        words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-").to_lowercase()
    }
}

impl Block {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    pub(crate) fn command(arguments: impl AsRef<str>) -> Self {
        Self::Command(format!("leasehold {}", arguments.as_ref()))
    }

    pub(crate) fn notice(tone: Tone, what: impl Into<String>) -> Self {
        Self::Concerns(vec![Concern::new(tone, what, "")])
    }

    pub(crate) fn failure(status: &Status) -> Self {
        Self::notice(Tone::Bad, to_sentence(status.message()))
    }
}

impl Concern {
    pub(crate) fn new(tone: Tone, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { tone, what: what.into(), advice: advice.into(), buttons: Vec::new() }
    }

    pub(crate) fn with_buttons(mut self, buttons: impl IntoIterator<Item = Button>) -> Self {
        self.buttons.extend(buttons);
        self
    }
}

impl Tone {
    fn class(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Good => "good",
            Self::Warn => "warn",
            Self::Bad => "bad",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Plain => "Note",
            Self::Good => "Good",
            Self::Warn => "Warning",
            Self::Bad => "Problem",
        }
    }
}

impl Button {
    pub(crate) fn link(label: impl Into<String>, href: impl Into<String>) -> Self {
        Self { label: label.into(), href: href.into(), missing_role: None }
    }
}

impl Cell {
    /// A text that is sorted as a number, such as a duration.
    pub(crate) fn with_sort_key(text: impl Into<String>, number: u64) -> Self {
        Self { text: text.into(), sort_key: Some(number), ..Self::default() }
    }

    /// A share, as a bar and in percent.
    pub(crate) fn percentage(part: u64, whole: u64) -> Self {
        let percent = part.saturating_mul(100).checked_div(whole);
        let Some(percent) = percent else { return Self::unknown() };
        Self { percent: Some(percent), ..Self::with_sort_key(format!("{percent} %"), percent) }
    }

    /// A time that is sorted as an instant, because local times repeat when summer time ends.
    pub(crate) fn time(text: String, unix_time: i64) -> Self {
        Self::with_sort_key(text, u64::try_from(unix_time).unwrap_or(0))
    }

    /// A time in the past, such as `3 min ago`.
    pub(crate) fn time_ago(ms: u64) -> Self {
        Self::with_sort_key(format!("{} ago", format_rough_duration(ms)), ms)
    }

    /// A duration, such as `1m 2s`.
    pub(crate) fn seconds(seconds: u64) -> Self {
        Self::with_sort_key(format_seconds(seconds), seconds)
    }

    pub(crate) fn unknown() -> Self {
        "–".into()
    }

    pub(crate) fn buttons(buttons: impl IntoIterator<Item = Button>) -> Self {
        Self { buttons: buttons.into_iter().collect(), ..Self::default() }
    }

    pub(crate) fn with_tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }

    /// Marks the cell as a warning if its number is not 0.
    pub(crate) fn warn_if_any(self) -> Self {
        let tone =
            if self.sort_key.is_some_and(|number| number > 0) { Tone::Warn } else { Tone::Plain };
        self.with_tone(tone)
    }

    pub(crate) fn with_link(self, href: impl Into<String>) -> Self {
        Self { href: Some(href.into()), ..self }
    }

    pub(crate) fn with_sparkline(self, path: String) -> Self {
        Self { sparkline: Some(path), ..self }
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

impl From<&String> for Cell {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<u64> for Cell {
    fn from(number: u64) -> Self {
        Self::with_sort_key(number.to_string(), number)
    }
}

/// A count of calls that were left without a license. It has a `?` if it is not exact.
impl From<CallCount> for Cell {
    fn from(calls: CallCount) -> Self {
        Self::with_sort_key(format_call_count(calls), calls.count).warn_if_any()
    }
}

/// An unknown value is shown as a dash, never as 0.
impl<T: Into<Cell>> From<Option<T>> for Cell {
    fn from(value: Option<T>) -> Self {
        value.map_or_else(Self::unknown, Into::into)
    }
}

impl Form {
    fn has_file(&self) -> bool {
        self.fields.iter().any(|field| field.input == Input::File)
    }
}

impl FormField {
    pub(crate) fn new(name: &str, label: impl Into<String>, value: &str, input: Input) -> Self {
        Self { name: name.to_owned(), label: label.into(), value: value.to_owned(), input }
    }
}
