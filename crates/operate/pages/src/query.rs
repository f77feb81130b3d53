//! Parses and builds URL query strings. The fields of a posted form use the same type.
//!
//! The state of a page, such as a table's filter and order, is in its URL. So most links are the
//! current URL with one field changed.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The path of a request, and the fields of its query string or form.
#[derive(Clone, Debug, Default)]
pub struct PageQuery {
    pub path: String,
    fields: BTreeMap<String, String>,
}

impl PageQuery {
    pub fn parse(path: &str, fields: &[u8]) -> Self {
        Self {
            path: path.to_owned(),
            fields: form_urlencoded::parse(fields).into_owned().collect(),
        }
    }

    /// Reads a path with its fields, such as `/feature?name=cpa`.
    pub fn from_url(url: &str) -> Self {
        let (path, fields) = url.split_once('?').unwrap_or((url, ""));
        Self::parse(path, fields.as_bytes())
    }

    /// A field without the spaces around it. Empty if it is missing.
    pub fn text(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", |text| text.trim())
    }

    /// Parses a field as a number. Returns 0 if the field is missing or is not a number.
    pub fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(0)
    }

    pub fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    /// The content of an uploaded file. Empty if it is missing.
    pub fn file(&self, name: &str) -> Vec<u8> {
        URL_SAFE_NO_PAD.decode(self.text(name)).unwrap_or_default()
    }

    pub fn set(&mut self, name: &str, text: String) {
        self.fields.insert(name.to_owned(), text);
    }

    /// All fields whose names are not in `excluded`.
    pub fn fields_except(&self, excluded: &[&str]) -> Vec<(String, String)> {
        let fields = self.fields.iter().filter(|(name, _)| !excluded.contains(&name.as_str()));
        fields.map(|(name, text)| (name.clone(), text.clone())).collect()
    }

    /// The same URL, with some fields changed.
    pub fn url_with(&self, changed: &[(&str, &str)]) -> String {
        let mut fields: BTreeMap<&str, &str> =
            self.fields.iter().map(|(name, text)| (&**name, &**text)).collect();
        fields.extend(changed.iter().copied());
        build_url(&self.path, &fields.into_iter().collect::<Vec<_>>())
    }
}

/// Builds a URL from a path and query fields. Omits fields with an empty value.
pub fn build_url(path: &str, fields: &[(&str, &str)]) -> String {
    let fields = fields.iter().filter(|(_, text)| !text.is_empty());
    let fields = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    if fields.is_empty() { path.to_owned() } else { format!("{path}?{fields}") }
}

/// Turns `/name` into `./name`, and leaves other URLs as they are. All pages are on one level, so the
/// result is right under any sub-path of a proxy.
pub fn relative(url: impl std::fmt::Display) -> String {
    let url = url.to_string();
    if url.starts_with('/') { format!(".{url}") } else { url }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_with_special_characters_stays_one_field() {
        let typed = "a&page=9#<b> é";
        let query =
            PageQuery::from_url(&build_url("/engines", &[("client", typed), ("page", "2")]));
        assert_eq!((query.text("client"), query.number("page")), (typed, 2));
        assert_eq!(query.url_with(&[("client", ""), ("page", "3")]), "/engines?page=3");
    }
}
