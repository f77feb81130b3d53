//! Cells of CSV files (RFC 4180) that people open in a spreadsheet.

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// Returns the CSV cell in which `text` stays text.
///
/// Spreadsheets take `=a` and `-a` for formulas, `007` and `1e5` for numbers, and `Mar 1` for a
/// date, even in quotes. Such a text gets a leading apostrophe. So does a text that begins with an
/// apostrophe, so a program gets the original by removing one.
#[must_use]
pub fn text_cell(text: &str) -> String {
    let mark = if text.is_empty() || stays_text(text) { "" } else { "'" };
    if text.contains([',', ';', '"', '\t', '\r', '\n']) {
        format!("\"{mark}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{mark}{text}")
    }
}

fn stays_text(text: &str) -> bool {
    let text = text.to_lowercase();
    let stem = text.trim_end_matches(|character: char| !character.is_alphabetic());
    let is_month = stem.len() > 2 && MONTHS.iter().any(|month| month.starts_with(stem));
    text.starts_with(char::is_alphabetic) && !is_month && !["true", "false"].contains(&text.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_that_a_spreadsheet_would_change_are_marked() {
        for text in ["asr.tier1", "market1", "east-1", "e5", "Müller AG", "銀行", ""] {
            assert_eq!(text_cell(text), text);
        }
        let formulas = ["=A1", "+49 30", "-a", "@x", " =1", "'s Bank"];
        let values = ["007", "1e5", "1.10", "dec24", "Mar 1", "may", "TRUE"];
        for text in formulas.into_iter().chain(values) {
            assert_eq!(text_cell(text), format!("'{text}"));
        }
    }

    #[test]
    fn separators_and_quotes_stay_in_their_cell() {
        assert_eq!(text_cell("Bank, \"East\""), "\"Bank, \"\"East\"\"\"");
        assert_eq!(text_cell("=SUM(1;2)"), "\"'=SUM(1;2)\"");
    }
}
