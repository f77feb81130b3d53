//! The cards of incidents. Each has a cause with its advice, the effects, and a timeline.

use askama::Template;

use super::{ConcernView, Prose, Tone};

#[derive(Debug, Template)]
#[template(path = "incidents.html")]
pub struct Incidents {
    pub cards: Vec<IncidentView>,
}

#[derive(Debug)]
pub struct IncidentView {
    /// Has the tone and the buttons of the whole card.
    pub cause: ConcernView,
    pub details: Vec<ConcernView>,
    pub omitted_details: usize,
    /// The oldest step first.
    pub timeline: Vec<Step>,
}

#[derive(Debug)]
pub struct Step {
    /// A time, or words such as `now`.
    pub when: String,
    /// The time in RFC 3339, so that the browser can show it in its own time zone.
    pub datetime: Option<String>,
    /// Whether `when` has a date in addition to the time of day.
    pub has_date: bool,
    pub tone: Tone,
    pub text: String,
}

impl From<ConcernView> for IncidentView {
    fn from(cause: ConcernView) -> Self {
        Self { cause, details: Vec::new(), omitted_details: 0, timeline: Vec::new() }
    }
}

impl Step {
    pub fn new(when: &str, tone: Tone, text: String) -> Self {
        Self { when: when.to_owned(), datetime: None, has_date: false, tone, text }
    }
}
