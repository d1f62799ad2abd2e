//! The fields of an entry, and the conversion of cells to their JSON form.

use super::mapping::literal;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use std::ops::Range;

/// The Unix times that a number may state: 1980 to 2200. The range is so narrow that a number's
/// size reveals its unit.
const UNIX_SECONDS_RANGE: Range<i64> = 315_532_800..7_258_118_400;
/// The text around the numbers in the printed forms of NumPy and PyTorch.
const VECTOR_WRAPPERS: [&str; 5] = ["np.float16(", "np.float32(", "np.float64(", "array(", "tensor("];

/// A field of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EntryField {
    Namespace,
    Key,
    Value,
    Vector,
    Tags,
    Metadata,
    CreatedAt,
    TtlSeconds,
    VectorModel,
}

impl EntryField {
    /// Returns the column names that are detected, in order of preference.
    pub(super) fn column_names(self) -> &'static [&'static str] {
        match self {
            Self::Namespace => &["namespace"],
            Self::Key => &["key", "id", "_id"],
            Self::Value => &["value", "text", "content", "document", "page_content"],
            Self::Vector => &["vector", "embedding", "embeddings", "emb"],
            Self::Tags => &["tags"],
            Self::Metadata => &["metadata"],
            Self::CreatedAt => &["created_at"],
            Self::TtlSeconds => &["ttl_seconds"],
            Self::VectorModel => &["vector_model"],
        }
    }

    /// Returns the field's name in an entry.
    pub(super) fn name(self) -> &'static str {
        self.column_names()[0]
    }

    /// Converts a cell to the field's JSON form, or returns `None` to omit the field. The error
    /// completes a sentence about the column. Other invalid values are returned unchanged, so that
    /// the coordinator's validation states the reason.
    pub(super) fn convert(self, cell: &RawValue) -> Result<Option<Box<RawValue>>, &'static str> {
        let json = cell.get();
        let text = || serde_json::from_str::<String>(json).ok();

        let converted = match self {
            Self::Namespace if json == "null" => return Err("is null or missing, but every row needs a namespace"),
            Self::Key if json == "null" => return Err("is null or missing, but every row needs a key"),
            // A null vector is kept, because it stores the entry without a vector.
            _ if json == "null" && self != Self::Vector => return Ok(None),
            Self::Namespace | Self::Key if json.starts_with(['{', '[']) => {
                return Err("is an object or a list; name one of its members as COLUMN.MEMBER, or pass --format json \
                            if the source is a data frame");
            }
            // pandas stores integers as floats if any of them is missing.
            Self::Namespace | Self::Key => Some(to_text(json.strip_suffix(".0").unwrap_or(json))),
            Self::Value | Self::VectorModel => Some(to_text(json)),
            Self::Vector if json.starts_with('[') && json.contains("null") => {
                return Err("has a NaN or null component, but a vector needs finite numbers");
            }
            Self::Vector if json.starts_with('"') && json.contains("...") => {
                return Err("is abbreviated with `...`, so the file lacks most of its numbers; write it again as \
                            Parquet, or convert each array with `tolist()` first");
            }
            Self::Vector if json.starts_with("\"[") && !json.contains(']') => {
                return Err("has no closing bracket, so it is truncated; copy the file again");
            }
            Self::Vector => text().map(|text| to_cell(&normalize_vector(&text))),
            Self::Tags => text().map(|text| parse_tags(&text)),
            Self::Metadata => text().and_then(parse_object),
            Self::CreatedAt => match parse_time(text().as_deref().unwrap_or(json)) {
                Some(time) => Some(to_cell(&time.to_string())),
                None => {
                    return Err("is not a time such as 2024-05-06T07:08:09Z; convert it, or pass \
                                --created-at-column '' to keep it as metadata");
                }
            },
            Self::TtlSeconds => text().and_then(|text| text.parse::<u32>().ok()).map(|seconds| to_cell(&seconds)),
        };

        Ok(Some(converted.unwrap_or_else(|| cell.to_owned())))
    }
}

/// Returns a JSON string unchanged, and any other JSON as a string.
pub(super) fn to_text(json: &str) -> Box<RawValue> {
    if json.starts_with('"')
        && let Ok(string) = RawValue::from_string(json.to_owned())
    {
        return string;
    }

    to_cell(json)
}

/// Converts text to a boolean, or to a number if that loses no character, such as a leading zero.
/// `NaN` becomes null. The result does not depend on other rows.
pub(super) fn infer_type(cell: &RawValue) -> Box<RawValue> {
    // Python and Excel print small numbers as 1e-05 and 1E-05.
    let has_signed_exponent = |text: &str| text.contains(['e', 'E']) && text[1..].contains(['-', '+']);
    let is_number = |text: &str| {
        text.parse::<serde_json::Number>().is_ok_and(|number| number.to_string() == text || has_signed_exponent(text))
    };

    let literal = match serde_json::from_str::<&str>(cell.get()) {
        Ok("true" | "True" | "TRUE") => "true",
        Ok("false" | "False" | "FALSE") => "false",
        Ok("NaN") => "null",
        Ok(text) if is_number(text) => text,
        Ok(_) | Err(_) => return cell.to_owned(),
    };
    RawValue::from_string(literal.to_owned()).unwrap_or_else(|_| cell.to_owned())
}

/// Converts PostgreSQL's `{1,2}`, and NumPy's `[1. 2.]` and `array([1., 2.], dtype=float32)`, to
/// pgvector's `[1,2]`.
fn normalize_vector(text: &str) -> String {
    let mut text = text.to_owned();
    if text.contains('(') {
        text = VECTOR_WRAPPERS.iter().fold(text, |text, wrapper| text.replace(wrapper, "")).replace(')', "");
        text.truncate(text.find(", dtype=").unwrap_or(text.len()));
    }

    let list = text.trim().trim_start_matches(['[', '{']).trim_end_matches([']', '}']);
    if list.contains(',') {
        format!("[{list}]")
    } else {
        format!("[{}]", list.split_whitespace().collect::<Vec<_>>().join(","))
    }
}

/// Parses a list in JSON or in a printed form, or else splits the text at its commas.
fn parse_tags(text: &str) -> Box<RawValue> {
    if let Ok(tags) = serde_json::from_str::<Vec<String>>(text) {
        return to_cell(&tags);
    }

    // PostgreSQL prints an array in braces.
    let array = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).map(|tags| format!("[{tags}]"));
    let list = literal::to_json(array.as_deref().unwrap_or(text));
    match list.and_then(|list| serde_json::from_str::<Vec<Box<RawValue>>>(list.get()).ok()) {
        Some(tags) => to_cell(&tags.iter().map(|tag| to_text(tag.get())).collect::<Vec<_>>()),
        None => to_cell(&text.split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect::<Vec<_>>()),
    }
}

/// Parses JSON, or a dictionary as Python and DuckDB print it.
fn parse_object(text: String) -> Option<Box<RawValue>> {
    if text.starts_with("{'") { literal::to_json(&text) } else { RawValue::from_string(text).ok() }
}

/// Parses a time, which is in UTC unless it has an offset, or a Unix time in seconds, milliseconds,
/// microseconds or nanoseconds.
fn parse_time(text: &str) -> Option<Timestamp> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time);
    }
    if let Ok(without_offset) = text.parse::<DateTime>() {
        return Offset::UTC.to_timestamp(without_offset).ok();
    }

    let count: i64 = text.strip_suffix(".0").unwrap_or(text).parse().ok()?;
    let mut scales = [1, 1_000, 1_000_000, 1_000_000_000].into_iter();
    let per_second = scales.find(|per_second: &i64| UNIX_SECONDS_RANGE.contains(&(count / per_second)))?;
    Timestamp::from_nanosecond(i128::from(count) * i128::from(1_000_000_000 / per_second)).ok()
}

/// Serializes a value that has only string keys. A cell cannot hold `serde_json`'s reserved key, so a
/// value with that key becomes a string that has its JSON.
pub(super) fn to_cell(value: &(impl Serialize + ?Sized)) -> Box<RawValue> {
    to_raw_value(value).unwrap_or_else(|_| {
        let json = serde_json::to_string(value).expect("a value with only string keys serializes");
        to_raw_value(&json).expect("a string has no keys")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_that_round_trips_is_converted() {
        for text in ["12", "-3", "1.5", "2.0", "18446744073709551615", "true", "1e-05", "-2.5E+20"] {
            assert_eq!(infer_type(&to_cell(text)).get(), text);
        }
        for text in ["12E3", "1.10", "007", "+1", " 1", "-0", "18446744073709551616", "nan", "null", "[1]"] {
            assert_eq!(infer_type(&to_cell(text)).get(), to_cell(text).get());
        }
    }

    #[test]
    fn printed_forms_are_converted() {
        for (field, text, json) in [
            (EntryField::Vector, "[np.float32(1.0), np.float32(2.0)]", r#""[1.0, 2.0]""#),
            (EntryField::Vector, "array([1., 2.], dtype=float32)", r#""[1., 2.]""#),
            (EntryField::Tags, "[2020, a b]", r#"["2020","a b"]"#),
            (EntryField::Tags, r#"{a,"b,c"}"#, r#"["a","b,c"]"#),
            (EntryField::Tags, "[a], b", r#"["[a]","b"]"#),
            (EntryField::CreatedAt, "1714996800", r#""2024-05-06T12:00:00Z""#),
            (EntryField::CreatedAt, "1714996800500", r#""2024-05-06T12:00:00.5Z""#),
        ] {
            let converted = field.convert(&to_cell(text)).ok().flatten();
            assert_eq!(converted.as_deref().map(RawValue::get), Some(json));
        }
    }
}
