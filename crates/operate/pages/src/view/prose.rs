//! Sentences with commands in backticks and with times, as in the messages of the admin API.

use askama::Template;
use jiff::Timestamp;

/// Renders a text as escaped HTML. Pairs of backticks become `<code>`. Times become `<time>`, which
/// a script shows in the browser's time zone.
#[derive(Template)]
#[template(path = "prose.html")]
pub struct Prose<'a> {
    spans: Vec<Span<'a>>,
}

enum Span<'a> {
    Plain(&'a str),
    Code(&'a str),
    Time(&'a str, Timestamp),
}

impl<'a> Prose<'a> {
    pub fn new(text: &'a str) -> Self {
        let mut prose = Self { spans: Vec::new() };
        let mut rest = text;
        while let Some((plain, opened)) = rest.split_once('`')
            && let Some((code, after)) = opened.split_once('`')
        {
            prose.push_text(plain);
            prose.spans.push(Span::Code(code));
            rest = after;
        }
        prose.push_text(rest);
        prose
    }

    fn push_text(&mut self, mut rest: &'a str) {
        while let Some((start, text, time)) = find_time(rest) {
            self.spans.extend([Span::Plain(&rest[..start]), Span::Time(text, time)]);
            rest = &rest[start + text.len()..];
        }
        self.spans.push(Span::Plain(rest));
    }
}

/// A message as a sentence, with a capital letter, and a full stop unless it asks. A name at its start, such as
/// `asr.tier1` or `east-1`, keeps its case.
#[must_use]
pub fn to_sentence(message: &str) -> String {
    let mut text = message.trim().trim_end_matches('.').to_owned();
    let mut first_word = text.chars().take_while(|letter| *letter != ' ');
    if !first_word.any(|letter| letter.is_ascii_digit() || "._".contains(letter))
        && let Some(first) = text.get_mut(..1)
    {
        first.make_ascii_uppercase();
    }
    if !text.is_empty() && !text.ends_with('?') {
        text.push('.');
    }
    text
}

/// The position, text and value of the first time.
fn find_time(text: &str) -> Option<(usize, &str, Timestamp)> {
    const LENGTHS: [usize; 2] =
        ["2026-12-28 09:42:13+01:00".len(), "2026-12-28 09:42:13 UTC".len()];
    text.match_indices("20").find_map(|(start, _)| {
        LENGTHS.into_iter().find_map(|length| {
            let candidate = text.get(start..start + length)?;
            Some((start, candidate, candidate.replace(" UTC", "Z").parse().ok()?))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_marked_except_in_commands() {
        for time in ["2026-12-28 08:42:13 UTC", "2026-12-28 09:42:13+01:00"] {
            let marked = format!("<time datetime=\"2026-12-28T08:42:13Z\">{time}</time>");
            let html = Prose::new(&format!("20 é at {time}, `{time}`")).to_string();
            assert_eq!(html, format!("20 é at {marked}, <code>{time}</code>"));
        }
    }

    #[test]
    fn a_sentence_keeps_the_case_of_a_name_at_its_start() {
        let sentences = ["no unit is free.", "tts.chris ends", "east-1 is down", "is it?", ""];
        let expected = ["No unit is free.", "tts.chris ends.", "east-1 is down.", "Is it?", ""];
        assert_eq!(sentences.map(to_sentence), expected);
    }

    #[test]
    fn only_pairs_of_backticks_become_markup() {
        for (text, html) in [
            ("run `a` or `é`.", "run <code>a</code> or <code>é</code>."),
            ("`a` and ` alone", "<code>a</code> and ` alone"),
            ("<`<`<", "&#60;<code>&#60;</code>&#60;"),
        ] {
            assert_eq!(Prose::new(text).to_string(), html);
        }
    }
}
