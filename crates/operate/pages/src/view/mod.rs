//! The view model. A [`Page`] has [`Section`]s, and a section has [`Block`]s, such
//! as tables, charts and forms. The code of a page builds these values, and the Askama templates in
//! `templates/` turn them into escaped HTML.

pub mod chart;
pub mod incident;
pub mod map;
pub mod matrix;
mod menu;
mod prose;
mod table;

use std::collections::BTreeSet;

use askama::Template;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use chart::Chart;
use jiff::Timestamp;
pub use menu::{Icon, MenuGroup};
pub use prose::{Prose, to_sentence};
pub use table::{Column, ROWS_PER_PAGE, Table};

#[derive(Debug, Default)]
pub struct Page {
    pub title: String,
    pub sections: Vec<Section>,
}

#[derive(Debug)]
pub struct Section {
    heading: String,
    /// A note that says how old the section's data is. With `None`, the data is as old as the
    /// page's [`Headline`] says.
    age: Option<String>,
    blocks: Vec<Block>,
    /// See [`Section::bare`].
    is_bare: bool,
}

#[derive(Debug)]
pub enum Block {
    Text(String),
    /// A footnote to the block above it.
    Note(String),
    Concerns(Vec<ConcernView>),
    Incidents(incident::Incidents),
    Map(map::ClusterMap),
    /// Names and their values.
    Facts(Vec<(&'static str, Cell)>),
    Table(Table),
    Chart(Chart),
    Matrix(matrix::Matrix),
    Form(Form),
    Buttons(Vec<Button>),
    /// Text that is shown exactly as it is.
    Verbatim(String),
    /// Like `Verbatim`, but collapsed until the user opens it.
    Details {
        summary: String,
        text: String,
    },
    /// The `leasehold` command that shows the same data in a terminal.
    Command(String),
    /// A button that saves a file, whose content is part of the page.
    Download {
        label: &'static str,
        file_name: String,
        base64: String,
    },
}

/// Something that the user should know, and what to do about it.
#[derive(Clone, Debug)]
pub struct ConcernView {
    pub tone: Tone,
    pub what: String,
    pub advice: String,
    pub buttons: Vec<Button>,
}

/// The severity of a state. Each tone has a color and a shape, and is always shown with a text.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, strum_macros::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Tone {
    #[default]
    Plain,
    Good,
    Warn,
    Bad,
}

/// A link to a page, or to the preview of an action.
#[derive(Clone, Debug)]
pub struct Button {
    pub label: String,
    pub href: String,
    /// The role that the action requires, if the user lacks it. The button then says so, and its
    /// preview has no form.
    pub missing_role: Option<&'static str>,
    style: ButtonStyle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ButtonStyle {
    Plain,
    Primary,
    Dangerous,
    Current,
}

/// How the text of a [`Cell`] is shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CellStyle {
    #[default]
    Plain,
    Pill,
    Prose,
    Time(Timestamp),
}

/// A value in a table, or in a list of facts.
#[derive(Clone, Debug, Default)]
pub struct Cell {
    pub text: String,
    /// What the cell is sorted by, instead of its text.
    sort_key: Option<u64>,
    style: CellStyle,
    /// A second line in small type.
    detail: Option<String>,
    tone: Tone,
    is_inexact: bool,
    href: Option<String>,
    /// If set, the cell has a bar that is filled to this percentage, in this color.
    bar: Option<(u64, Tone)>,
    /// The SVG path of a small chart.
    sparkline: Option<String>,
    buttons: Vec<Button>,
}

#[derive(Debug, Default)]
pub struct Form {
    pub action: String,
    /// The secret that a POST form sends: the session's CSRF token, or the secret of a sign-in
    /// link. `None` makes it a GET form.
    pub token: Option<String>,
    /// The names and values of hidden fields.
    pub hidden: Vec<(String, String)>,
    pub fields: Vec<FormField>,
    pub submit: String,
}

#[derive(Debug)]
pub struct FormField {
    pub name: String,
    pub label: String,
    pub value: String,
    pub input: Input,
    /// Follows the label in parentheses, unless it is empty.
    hint: String,
    /// Why the value was rejected.
    error: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    Optional,
    Required,
    File,
    Date,
    /// An optional local time. The script gets the same time as this instant, to change its zone.
    Time(String),
    /// A text of several lines.
    Lines,
    /// A checkbox that the user must select. It sends `yes`.
    Consent,
    /// An optional text, for which the browser offers these values.
    Suggested(Vec<String>),
    /// Values and their labels.
    Choice(Vec<(String, String)>),
}

/// The part of a page that live updates replace.
#[derive(Template)]
#[template(path = "live.html")]
pub struct LiveFragment<'a> {
    /// `None` if the user is not signed in.
    pub headline: Option<Headline>,
    pub page: &'a Page,
}

/// The top of a page: whether phone calls get licenses, and how old the data is.
pub struct Headline {
    pub tone: Tone,
    pub sentence: String,
    /// Which node answered, and how old its numbers are.
    pub source: String,
    /// When the node answered. `live.js` shows this time if the updates stop.
    pub time: String,
    /// The zone of the page's times, unless a script changes them to the browser's.
    pub time_zone: String,
    /// Whether the node was started with `serve --dev`.
    pub is_development: bool,
    /// Whether the figures are old, as they are without a leader. They are then shown in gray.
    pub is_outdated: bool,
}

/// A whole document.
#[derive(Template)]
#[template(path = "document.html")]
pub struct HtmlDocument<'a> {
    /// The name in the header and the title.
    pub product: &'a str,
    /// Tells this cluster from others, in the header and the title.
    pub label: Option<&'a str>,
    /// Whether the page is for a wall screen: large, and without menu, forms and buttons.
    pub is_wall: bool,
    pub live: LiveFragment<'a>,
    /// `None` if the page is static.
    pub stream: Option<LiveUpdates>,
    pub frame: Option<PageFrame<'a>>,
}

/// The relative URLs of a page's stream of updates, and of the script that applies them.
pub struct LiveUpdates {
    pub url: String,
    pub script_url: String,
}

/// The header and the menu around the pages of a signed-in user.
pub struct PageFrame<'a> {
    /// The user's name and role.
    pub who: String,
    /// For the button that signs out. `None` if the user has no session to end.
    pub csrf_token: Option<&'a str>,
    /// A flash message with the result of the user's last action.
    pub notice: Option<String>,
    pub menu: &'a [MenuGroup],
    pub path: &'a str,
}

impl PageFrame<'_> {
    /// Whether the menu marks the link to `path`. The page `/node` belongs to `/nodes`.
    fn is_at(&self, path: &str) -> bool {
        path == self.path || path.strip_suffix('s') == Some(self.path)
    }
}

impl Page {
    /// Of sections with the same note about their age, only the first one shows it.
    pub fn new(title: impl Into<String>, sections: impl IntoIterator<Item = Section>) -> Self {
        let mut sections: Vec<Section> = sections.into_iter().collect();
        let mut ages = BTreeSet::new();
        for section in &mut sections {
            section.age.take_if(|age| !ages.insert(age.clone()));
        }
        Self { title: title.into(), sections }
    }

    /// Whether the page needs its one footnote for all figures that are not exact.
    fn has_inexact_figure(&self) -> bool {
        self.sections.iter().flat_map(|section| &section.blocks).any(|block| {
            if let Block::Facts(facts) = block {
                return facts.iter().any(|(_, cell)| cell.is_inexact);
            }
            if let Block::Map(map) = block {
                return map.sets.iter().any(|set| !set.is_exact);
            }
            matches!(block, Block::Table(table) if table.rows.iter().flatten().any(|cell| cell.is_inexact))
        })
    }

    /// Shows `error` at the form field called `name`. Returns its label, if the page has the field.
    pub fn mark_field(&mut self, name: &str, error: &str) -> Option<String> {
        let blocks = self.sections.iter_mut().flat_map(|section| &mut section.blocks);
        let forms = blocks
            .filter_map(|block| if let Block::Form(form) = block { Some(form) } else { None });
        let field = forms.flat_map(|form| &mut form.fields).find(|field| field.name == name)?;
        field.error = Some(error.to_owned());
        Some(field.label.clone())
    }

    /// A page that says only what went wrong.
    pub fn failure(title: &str, what: &str, advice: &str) -> Self {
        let concern = ConcernView::new(Tone::Bad, what, advice);
        Self::new(title, [Section::new("What happened", [Block::Concerns(vec![concern])])])
    }
}

impl Section {
    pub fn new(heading: impl Into<String>, blocks: impl IntoIterator<Item = Block>) -> Self {
        Self {
            heading: heading.into(),
            age: None,
            blocks: blocks.into_iter().collect(),
            is_bare: false,
        }
    }

    /// Omits the card around the blocks. Only screen readers get the heading.
    pub fn bare(self) -> Self {
        Self { is_bare: true, ..self }
    }

    pub fn with_age(self, age: impl Into<String>) -> Self {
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
    pub fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    pub fn command(arguments: impl AsRef<str>) -> Self {
        Self::Command(format!("leasehold {}", arguments.as_ref()))
    }

    pub fn notice(tone: Tone, what: impl Into<String>) -> Self {
        Self::Concerns(vec![ConcernView::new(tone, what, "")])
    }

    pub fn download(label: &'static str, file_name: String, content: &[u8]) -> Self {
        Self::Download { label, file_name, base64: STANDARD.encode(content) }
    }
}

impl ConcernView {
    pub fn new(tone: Tone, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { tone, what: what.into(), advice: advice.into(), buttons: Vec::new() }
    }

    pub fn with_buttons(mut self, buttons: impl IntoIterator<Item = Button>) -> Self {
        self.buttons.extend(buttons);
        self
    }
}

impl Tone {
    fn class(self) -> &'static str {
        self.into()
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
    pub fn link(label: impl Into<String>, href: impl Into<String>) -> Self {
        Self {
            label: label.into(),
            href: href.into(),
            missing_role: None,
            style: ButtonStyle::Plain,
        }
    }

    /// Marks the main action of a page.
    pub fn primary(self) -> Self {
        Self { style: ButtonStyle::Primary, ..self }
    }

    /// Marks an action that can't be undone.
    pub fn dangerous(self) -> Self {
        Self { style: ButtonStyle::Dangerous, ..self }
    }

    /// Marks the selected button in a row of alternatives.
    pub fn current(self, is_current: bool) -> Self {
        if is_current { Self { style: ButtonStyle::Current, ..self } } else { self }
    }

    fn is_current(&self) -> bool {
        self.style == ButtonStyle::Current
    }

    fn class(&self) -> &'static str {
        match self.style {
            ButtonStyle::Plain | ButtonStyle::Current => "button",
            ButtonStyle::Primary => "button primary",
            ButtonStyle::Dangerous => "button danger",
        }
    }
}

/// A bar turns yellow at the share at which the overview warns of a feature.
const TIGHT_PERCENT: u64 = 90;
/// A longer text does not fit into a tile in large type.
const MAX_FIGURE_BYTES: usize = 14;
const MAX_UNBROKEN_BYTES: usize = 24;

const UNKNOWN: &str = "–";

impl Cell {
    /// A text that is sorted as a number, such as a duration.
    pub fn with_sort_key(text: impl Into<String>, number: u64) -> Self {
        Self { text: text.into(), sort_key: Some(number), ..Self::default() }
    }

    /// A share, as a bar and in percent.
    pub fn percentage(part: u64, whole: u64) -> Self {
        let percent = part.saturating_mul(100).checked_div(whole);
        let Some(percent) = percent else { return Self::unknown() };
        let tone = match percent {
            ..TIGHT_PERCENT => Tone::Good,
            TIGHT_PERCENT..100 => Tone::Warn,
            100.. => Tone::Bad,
        };
        Self::bar(percent, tone)
    }

    /// Like [`Cell::percentage`], for a page that has its own rule for the color.
    pub fn bar(percent: u64, tone: Tone) -> Self {
        Self { bar: Some((percent, tone)), ..Self::with_sort_key(format!("{percent} %"), percent) }
    }

    /// A time that is sorted as an instant, because local times repeat when summer time ends.
    pub fn time(text: String, unix_s: i64) -> Self {
        Self::time_ms(text, unix_s.saturating_mul(1_000))
    }

    /// Like [`Cell::time`], for rows that may be less than a second apart.
    pub fn time_ms(text: String, unix_ms: i64) -> Self {
        let style = Timestamp::from_millisecond(unix_ms).map_or(CellStyle::Plain, CellStyle::Time);
        Self { style, ..Self::with_sort_key(text, u64::try_from(unix_ms).unwrap_or(0)) }
    }

    /// A state in a word or two, on a colored background.
    pub fn pill(text: impl Into<String>, tone: Tone) -> Self {
        Self { text: text.into(), tone, style: CellStyle::Pill, ..Self::default() }
    }

    /// A sentence in which backticks mark code.
    pub fn prose(text: impl Into<String>) -> Self {
        Self { text: text.into(), style: CellStyle::Prose, ..Self::default() }
    }

    pub fn unknown() -> Self {
        UNKNOWN.into()
    }

    pub fn buttons(buttons: impl IntoIterator<Item = Button>) -> Self {
        Self { buttons: buttons.into_iter().collect(), ..Self::default() }
    }

    pub fn with_tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }

    /// Marks the cell as a warning if its number is not 0.
    pub fn warn_if_any(self) -> Self {
        let tone =
            if self.sort_key.is_some_and(|number| number > 0) { Tone::Warn } else { Tone::Plain };
        self.with_tone(tone)
    }

    /// Unless the figure is exact, it gets a `*`, and the page a footnote.
    pub fn exact_if(self, is_exact: bool) -> Self {
        Self { is_inexact: !is_exact, ..self }
    }

    pub fn with_link(self, href: impl Into<String>) -> Self {
        Self { href: Some(href.into()), ..self }
    }

    pub fn with_sparkline(self, path: String) -> Self {
        Self { sparkline: Some(path), ..self }
    }

    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: Some(detail.into()), ..self }
    }

    /// The cell as a terminal shows it, without its detail.
    pub fn plain_text(&self) -> &str {
        if self.text == UNKNOWN { "-" } else { &self.text }
    }

    fn is_pill(&self) -> bool {
        self.style == CellStyle::Pill
    }

    /// Whether the text may be broken anywhere, so that it does not push other columns out of view.
    fn may_wrap(&self) -> bool {
        self.style == CellStyle::Plain && self.text.len() > MAX_UNBROKEN_BYTES
    }

    fn is_long(&self) -> bool {
        self.text.len() > MAX_FIGURE_BYTES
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
    pub fn new(name: &str, label: impl Into<String>, value: &str, input: Input) -> Self {
        Self {
            name: name.to_owned(),
            label: label.into(),
            value: value.to_owned(),
            input,
            hint: String::new(),
            error: None,
        }
    }

    pub fn with_hint(self, hint: &str) -> Self {
        Self { hint: hint.to_owned(), ..self }
    }
}
