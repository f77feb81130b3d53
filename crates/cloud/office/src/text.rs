//! Text that people type: the checks when it is entered, and the escaping when it is printed.

use anyhow::{bail, ensure};
use leasehold_types::entitlement::is_printable;
use leasehold_types::limits::CUSTOMER_CHARACTERS_MAX;

const CONTACT_CHARACTERS_MAX: usize = 2_000;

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
