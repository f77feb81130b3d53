//! Text that people type: how it is checked, stored and compared, and the escaping when it is printed.

use anyhow::{bail, ensure};
use leasehold_types::entitlement::is_printable;
use leasehold_types::limits::CUSTOMER_CHARACTERS_MAX;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

use crate::rejection::{Rejection, RejectionKind};

const CONTACT_CHARACTERS_MAX: usize = 2_000;

/// Returns a name or reference as it is stored: composed (NFC), and with one plain space between its words.
pub(crate) fn parse_name(field: &str, text: &str) -> anyhow::Result<String> {
    check_name(field, text.trim())?;
    let name = normalize(text);
    // A few characters are longer when they are composed.
    check_length(field, &name, CUSTOMER_CHARACTERS_MAX)?;
    Ok(name)
}

fn normalize(text: &str) -> String {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    if text.is_ascii() { text } else { text.nfc().collect() }
}

/// Names or references with the same key are the same. Word processors replace hyphens by dashes.
pub fn name_key(text: &str) -> String {
    normalize(text).to_lowercase().replace(|sign| matches!(sign, '\u{2010}'..='\u{2015}'), "-")
}

/// A search also ignores accents, so that `muller` finds `Müller`.
pub(crate) fn search_key(text: &str) -> String {
    let key = name_key(text);
    if key.is_ascii() { key } else { key.nfkd().filter(|sign| !is_combining_mark(*sign)).collect() }
}

/// A pattern for a `LIKE` that ignores case, which all texts with the same [`name_key`] match, and few others.
pub(crate) fn like_pattern(text: &str) -> String {
    let key = name_key(text);
    format!("%{}%", Vec::from_iter(key.split(|sign: char| !sign.is_ascii_alphanumeric())).join("%"))
}

/// Chooses among the `stored` names with the [`name_key`] of `typed`. There are several only from releases up to 0.6.0,
/// and then the spelling must be exact.
pub(crate) fn choose_spelling(
    field: &str,
    typed: &str,
    mut stored: Vec<String>,
) -> Result<Option<String>, Rejection> {
    if stored.iter().any(|name| name == typed) {
        return Ok(Some(typed.to_owned()));
    }
    if stored.len() > 1 {
        let names = join(stored.iter().map(|name| quoted(name)));
        let message = format!("{} may mean any of {names}: type one exactly", quoted(typed));
        return Err(RejectionKind::Conflict.of(field, message));
    }
    Ok(stored.pop())
}

/// Checks a name or reference by the rules that an entitlement has for its customer's name. `field`
/// is the subject of the error, such as "the customer's name".
pub(crate) fn check_name(field: &str, text: &str) -> anyhow::Result<()> {
    ensure!(!text.trim().is_empty(), "{field} is empty");
    check_length(field, text, CUSTOMER_CHARACTERS_MAX)?;
    let mut characters = text.chars().zip(1..);
    if let Some((character, position)) = characters.find(|(each, _)| !is_printable(*each)) {
        let name = match character {
            '\t' => "a tab".to_owned(),
            '\r' | '\n' => "a line break".to_owned(),
            _ => format!("the invisible character U+{:04X}", u32::from(character)),
        };
        bail!("{field} has {name} at position {position}: remove it");
    }
    Ok(())
}

/// A contact may have several lines.
pub(crate) fn check_contact(text: &str) -> anyhow::Result<()> {
    // PostgreSQL can't store this character.
    ensure!(!text.contains('\0'), "the contact has the invisible character U+0000: remove it");
    check_length("the contact", text, CONTACT_CHARACTERS_MAX)
}

fn check_length(field: &str, text: &str, max: usize) -> anyhow::Result<()> {
    let length = text.chars().count();
    ensure!(length <= max, "{field} has {length} characters: expected at most {max}");
    Ok(())
}

/// Escapes characters that would control the terminal, or reorder the text after them.
pub fn escape_unprintable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_printable(character) {
            escaped.push(character);
        } else {
            escaped.extend(character.escape_default());
        }
    }
    escaped
}

/// Puts a name into quotes for a message. Unlike `{:?}`, this leaves combining marks as they are.
pub fn quoted(text: &str) -> String {
    format!("\"{}\"", escape_unprintable(text))
}

/// Returns "1 day" or "7 days".
pub fn days(count: i64) -> String {
    format!("{count} {}", if count == 1 { "day" } else { "days" })
}

pub fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
