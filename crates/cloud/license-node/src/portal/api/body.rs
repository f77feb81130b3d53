//! Parses the JSON of a request. Unlike plain `serde_json`, this names the field of an error, and
//! takes `20.0` for an integer. JSON Schema does that too, and many CRMs have only decimal numbers.

use std::fmt;

use serde::de::{self, DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::error::{ApiError, ErrorCode};

/// serde's errors end with Rust's names for types.
const TYPE_NAMES: [(&str, &str); 4] = [
    ("i64", "a whole number of at most 18 digits"),
    ("u64", "a positive whole number"),
    ("u32", "a positive whole number of at most 9 digits"),
    ("a nonzero u16", "a whole number, 1 to 65535"),
];

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_path_to_error::deserialize(parse_object(body)?).map_err(field_error)
}

fn parse_object(body: &[u8]) -> Result<Value, ApiError> {
    // serde would also fill a struct from an array.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(ErrorCode::Malformed.with("expected a JSON object as the body"));
    }
    let mut parser = serde_json::Deserializer::from_slice(body);
    let NormalizedJson(value) =
        serde_path_to_error::deserialize(&mut parser).map_err(field_error)?;
    parser.end().map_err(|error| syntax_error(&error))?;
    Ok(value)
}

fn syntax_error(error: &serde_json::Error) -> ApiError {
    ErrorCode::Malformed.with(format!("the body is not valid JSON: {error}"))
}

fn field_error(error: serde_path_to_error::Error<serde_json::Error>) -> ApiError {
    if !error.inner().is_data() {
        return syntax_error(error.inner());
    }
    let message = error.inner().to_string();
    // For these two errors, the path ends at the object, and only the text has the field.
    let member = ["missing field `", "duplicate field `"]
        .iter()
        .find_map(|start| message.strip_prefix(start)?.split('`').next());
    let field = format!("{}.{}", error.path(), member.unwrap_or_default());
    let plain = TYPE_NAMES
        .iter()
        .find_map(|(name, words)| Some(format!("{}{words}", message.strip_suffix(name)?)));
    ApiError::malformed(field.trim_matches('.'), plain.unwrap_or(message))
}

/// JSON whose whole numbers are integers, and that had no field twice.
struct NormalizedJson(Value);

impl<'de> Deserialize<'de> for NormalizedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Normalizer).map(Self)
    }
}

struct Normalizer;

impl<'de> Visitor<'de> for Normalizer {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        // Rust displays a whole number without a fraction or an exponent.
        Ok(number.to_string().parse::<i64>().map_or_else(|_| number.into(), Value::from))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut source: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(NormalizedJson(item)) = source.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut source: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((name, NormalizedJson(value))) = source.next_entry::<String, _>()? {
            if fields.contains_key(&name) {
                return Err(de::Error::custom(format!("duplicate field `{name}`")));
            }
            fields.insert(name, value);
        }
        Ok(Value::Object(fields))
    }
}
