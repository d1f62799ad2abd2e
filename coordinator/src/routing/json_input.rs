//! Reports what is wrong with a request body or an import line, with a JSON pointer to the member.

use crate::routing::error::abbreviate_error;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::types::{exact_number, limits};
use serde::de::{DeserializeOwned, IgnoredAny};

/// The byte order mark that some editors and shells write at the start of a file.
const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();
/// The Jaro similarity from which a known name is suggested for an unknown one.
const MIN_SUGGESTION_SIMILARITY: f64 = 0.8;
/// A longer unknown name gets no suggestion.
const MAX_MISSPELLED_BYTES: usize = 64;
/// A longer key is left out of a JSON pointer.
const MAX_ECHOED_KEY_BYTES: usize = 500;
/// The length to which the start of a message is abbreviated.
const HEAD_CHARS: usize = 100;

/// Removes a leading byte order mark.
pub(crate) fn strip_bom(json: &[u8]) -> &[u8] {
    json.strip_prefix(UTF8_BOM).unwrap_or(json)
}

/// Describes the `error` from parsing `json` as a `T`. A long message is abbreviated to its start
/// and its last `tail_chars` characters.
pub(crate) fn describe_error<T: DeserializeOwned>(
    json: &[u8],
    error: &serde_json::Error,
    tail_chars: usize,
) -> Problem {
    let message = error.to_string();
    if message.starts_with("recursion limit exceeded") {
        return excessive_nesting(&error_pointer::<T>(json));
    }
    if error.is_data() {
        let detail = abbreviate_error(&add_suggestion(&message), HEAD_CHARS, tail_chars);
        return Problem::invalid(error_pointer::<T>(json), detail);
    }

    let malformed = |reason: &str| Problem::new(ProblemCode::MalformedJson, format!("not valid JSON: {reason}"));
    let detail = match message.split(" at line ").next().unwrap_or_default() {
        "number out of range" => {
            "number out of range: vector elements must be finite 32-bit floats, and other numbers must fit in 64 bits"
        }
        "expected value" | "invalid number" if is_at_non_finite_number(json, error) => {
            "JSON has no NaN or Infinity; send a finite number, or null for a missing value"
        }
        // serde_json reports a non-string value for an enum as a syntax error.
        "expected value" if serde_json::from_slice::<IgnoredAny>(json).is_ok() => {
            "expected a string; omit the field if you do not need it"
        }
        "unexpected end of hex escape" | "lone leading surrogate in hex escape" => {
            "text must not contain a lone UTF-16 surrogate; was it cut in the middle of a character?"
        }
        "invalid unicode code point" => "text must be valid UTF-8",
        reason if reason.starts_with("control character") => {
            "text must not contain NUL, and other control characters must be escaped"
        }
        _ => return malformed(&message),
    };

    let pointer = error_pointer::<T>(json);
    if pointer.is_empty() { malformed(detail) } else { Problem::invalid(pointer, detail) }
}

/// Returns true if parsing stopped at `NaN` or `Infinity`, which Python's `json` module writes.
fn is_at_non_finite_number(json: &[u8], error: &serde_json::Error) -> bool {
    let line = json.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1));
    let rest = line.and_then(|line| line.get(error.column().saturating_sub(1)..)).unwrap_or_default();

    rest.starts_with(b"NaN") || rest.starts_with(b"Infinity")
}

/// Describes JSON that exceeds the parser's nesting limit at `pointer`. The problem points at the
/// enclosing metadata or filter.
fn excessive_nesting(pointer: &str) -> Problem {
    let mut field = String::new();
    for segment in pointer.split('/').skip(1) {
        field = format!("{field}/{segment}");
        if matches!(segment, "metadata" | "filter") {
            break;
        }
    }

    let detail = format!(
        "the JSON is nested too deeply: metadata may have {} levels, and a filter {} nested filters; flatten it",
        limits::MAX_METADATA_DEPTH,
        limits::MAX_FILTER_DEPTH
    );
    Problem::invalid(field, detail)
}

/// Rejects a number in metadata that parsing has rounded. `json` must be a valid `T`.
pub(crate) fn check_numbers<T: DeserializeOwned>(json: &[u8]) -> Result<(), Box<Problem>> {
    let Some(offset) = exact_number::find_in_metadata(json) else { return Ok(()) };

    // A syntax error in the number's place makes the parser report its path.
    let truncated = [&json[..offset], b"?"].concat();
    let pointer = error_pointer::<T>(&truncated);
    Err(Box::new(Problem::invalid(pointer, exact_number::INEXACT_NUMBER)))
}

/// Adds the most similar expected name to serde's message about an unknown field or variant.
/// Returns other messages unchanged.
pub(crate) fn add_suggestion(message: &str) -> String {
    with_suggestion(message).unwrap_or_else(|| message.to_owned())
}

fn with_suggestion(message: &str) -> Option<String> {
    let (head, expected) = message.rsplit_once("`, expected ")?;
    let (_, unknown) = head.split_once("unknown field `").or_else(|| head.split_once("unknown variant `"))?;
    if unknown.len() > MAX_MISSPELLED_BYTES {
        return None;
    }

    let unknown = unknown.to_lowercase();
    let names = expected.split('`').skip(1).step_by(2);
    let similarities = names.map(|name| (strsim::jaro(&unknown, name), name));
    let (similarity, name) = similarities.max_by(|a, b| a.0.total_cmp(&b.0))?;

    (similarity >= MIN_SUGGESTION_SIMILARITY).then(|| format!("{head}` (did you mean `{name}`?), expected {expected}"))
}

/// Returns the JSON pointer (RFC 6901) at which parsing fails. Tracking the path has a cost, so it
/// is done in this second pass. Stops at the parent of a key that is too long to echo back.
fn error_pointer<T: DeserializeOwned>(json: &[u8]) -> String {
    use serde_path_to_error::Segment;

    let mut pointer = String::new();
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let Err(error) = serde_path_to_error::deserialize::<_, T>(&mut deserializer) else { return pointer };

    for segment in error.path().iter() {
        match segment {
            Segment::Seq { index } => pointer.push_str(&format!("/{index}")),
            Segment::Map { key } => match pointer_segment(key) {
                Some(segment) => pointer.push_str(&segment),
                None => break,
            },
            Segment::Enum { .. } | Segment::Unknown => {}
        }
    }

    pointer
}

/// Returns the JSON pointer segment for an object's key, or `None` if it is too long to echo back.
pub(crate) fn pointer_segment(key: &str) -> Option<String> {
    (key.len() <= MAX_ECHOED_KEY_BYTES).then(|| format!("/{}", key.replace('~', "~0").replace('/', "~1")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_similar_name_is_suggested() {
        let message = |name: &str| format!("unknown field `{name}`, expected one of `key`, `metadata`, `tags`");
        assert!(add_suggestion(&message("metdata")).contains("`metdata` (did you mean `metadata`?), expected one"));
        assert_eq!(add_suggestion(&message("colour")), message("colour"));
    }
}
