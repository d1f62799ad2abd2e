//! The fields of an entry, and the conversion of cells to their JSON form.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::Serialize;
use serde_json::value::RawValue;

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
            // pandas stores integers as floats if any of them is missing.
            Self::Namespace | Self::Key => Some(to_text(json.strip_suffix(".0").unwrap_or(json))),
            Self::Value => Some(to_text(json)),
            Self::Vector if json.starts_with('[') && json.contains("null") => {
                return Err("has a NaN or null component, but a vector needs finite numbers");
            }
            Self::Vector => text().map(|text| to_cell(&normalize_vector(&text))),
            Self::Tags => text().map(|text| to_cell(&split_tags(&text))),
            Self::Metadata => text().and_then(|text| RawValue::from_string(text).ok()),
            Self::CreatedAt => match text().and_then(|text| parse_time(&text)) {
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

/// Converts text to a boolean or a number if that prints as the same text. The result does not
/// depend on other rows.
pub(super) fn infer_type(cell: &RawValue) -> Box<RawValue> {
    let round_trips = |text: &&str| {
        matches!(*text, "true" | "false")
            || text.parse::<serde_json::Number>().is_ok_and(|number| number.to_string() == *text)
    };

    let literal = serde_json::from_str::<&str>(cell.get()).ok().filter(round_trips);
    literal.and_then(|text| RawValue::from_string(text.to_owned()).ok()).unwrap_or_else(|| cell.to_owned())
}

/// Converts PostgreSQL's `{1,2}` and NumPy's `[1. 2.]` to pgvector's `[1,2]`.
fn normalize_vector(text: &str) -> String {
    let list = text.trim().trim_start_matches(['[', '{']).trim_end_matches([']', '}']);
    if list.contains(',') {
        format!("[{list}]")
    } else {
        format!("[{}]", list.split_whitespace().collect::<Vec<_>>().join(","))
    }
}

fn split_tags(text: &str) -> Vec<String> {
    let split = |_| text.split(',').map(str::trim).filter(|tag| !tag.is_empty()).map(str::to_owned).collect();
    serde_json::from_str::<Vec<String>>(text).unwrap_or_else(split)
}

/// Parses a time, which is in UTC unless it has an offset.
fn parse_time(text: &str) -> Option<Timestamp> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time);
    }

    let without_offset = text.parse::<DateTime>().ok()?;
    Offset::UTC.to_timestamp(without_offset).ok()
}

/// Serializes a value that has only string keys.
pub(super) fn to_cell(value: &(impl Serialize + ?Sized)) -> Box<RawValue> {
    serde_json::value::to_raw_value(value).expect("a value with only string keys serializes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_that_round_trips_is_converted() {
        for text in ["12", "-3", "1.5", "2.0", "18446744073709551615", "true"] {
            assert_eq!(infer_type(&to_cell(text)).get(), text);
        }
        for text in ["12E3", "1.10", "007", "+1", " 1", "-0", "18446744073709551616", "True", "null", "[1]"] {
            assert_eq!(infer_type(&to_cell(text)).get(), to_cell(text).get());
        }
    }
}
