//! Estimates the memory that JSON will occupy once parsed, without parsing it. The text's length is
//! no guide: a 6-byte object becomes a 640-byte map.

use memchr::{memchr, memchr2};

/// The overhead of an object, excluding its members.
const OBJECT_BYTES: usize = 540;
/// The overhead of an array, including its initial capacity.
const ARRAY_BYTES: usize = 160;
/// The size of a value, counted at the preceding comma.
const VALUE_BYTES: usize = 32;
/// The overhead of an object member's key, counted at its colon.
const KEY_BYTES: usize = 68;

/// Returns the approximate combined size of the JSON text and its parsed form. A vector counts only
/// as its text, which is larger than its parsed form.
pub(crate) fn estimate_parsed_bytes(json: &[u8]) -> usize {
    estimate(json, is_vector)
}

/// Like [`estimate_parsed_bytes`], for JSON that is parsed into a `Value`, which has no compact form
/// for vectors.
pub(crate) fn estimate_value_bytes(json: &[u8]) -> usize {
    estimate(json, |_, _| false)
}

fn estimate(json: &[u8], is_vector: impl Fn(u128, &[u8]) -> bool) -> usize {
    let mut bytes = json.len();
    let mut rest = json;
    // A bit stack of the open containers: a leading 1, then 1 for an object and 0 for an array.
    // JSON that is deep enough to overflow it is rejected by the parser.
    let mut nesting = 1_u128;

    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'"' => rest = skip_string(rest),
            b',' => bytes += VALUE_BYTES,
            b':' => bytes += KEY_BYTES,
            b'{' => {
                bytes += OBJECT_BYTES;
                nesting = (nesting << 1) | 1;
            }
            b'[' => {
                bytes += ARRAY_BYTES;
                if is_vector(nesting, rest) {
                    rest = skip_number_array(rest);
                } else {
                    nesting <<= 1;
                }
            }
            b'}' | b']' => nesting >>= 1,
            _ => {}
        }
    }

    bytes
}

/// Returns true if the array that starts here is a vector, judging by its nesting and its first
/// element. The parser rejects any other numeric array at this nesting, and those in metadata and
/// filters are nested deeper.
fn is_vector(nesting: u128, array: &[u8]) -> bool {
    /// `{"vector": […`
    const TOP_LEVEL_FIELD: u128 = 0b11;
    /// `{"entries": [{"vector": […`
    const BATCH_ENTRY_FIELD: u128 = 0b1101;

    matches!(nesting, TOP_LEVEL_FIELD | BATCH_ENTRY_FIELD)
        && matches!(array.trim_ascii_start().first(), Some(b'-' | b'0'..=b'9'))
}

/// Returns the text after the closing bracket of a numeric array.
fn skip_number_array(text: &[u8]) -> &[u8] {
    memchr(b']', text).map(|end| &text[end + 1..]).unwrap_or_default()
}

/// Returns the text after a string's closing quote. `text` starts after the opening quote.
fn skip_string(mut text: &[u8]) -> &[u8] {
    while let Some(position) = memchr2(b'"', b'\\', text) {
        if text[position] == b'"' {
            return &text[position + 1..];
        }

        // Skip the escaped character, which may be a quote.
        text = text.get(position + 2..).unwrap_or_default();
    }

    &[]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RequestLimits;

    fn overhead_bytes(json: &str) -> usize {
        estimate_parsed_bytes(json.as_bytes()) - json.len()
    }

    #[test]
    fn punctuation_in_strings_adds_no_overhead() {
        for json in ["", "1", r#""{[{[""#, r#""\"{[""#, r#""\\\"{[""#, r#""{"#, r#""{\"#] {
            assert_eq!(overhead_bytes(json), 0, "{json}");
        }
        let two_members = OBJECT_BYTES + 2 * KEY_BYTES + VALUE_BYTES;
        assert_eq!(overhead_bytes(r#"{"{[\"{:,":"\\","a":["[,",1]}"#), two_members + ARRAY_BYTES + VALUE_BYTES);
    }

    #[test]
    fn numbers_add_overhead_except_in_vectors() {
        let numbers = ["1"; 1_000].join(",");
        let overhead_bytes = |json: &str| overhead_bytes(&json.replace('#', &numbers));
        for vector in [r#"{"vector":[#],"k":1}"#, r#"{"entries":[{"vector":[-1]},{"key":"]","vector": [ #]}]}"#] {
            assert!(overhead_bytes(vector) < 999 * VALUE_BYTES, "{vector}");
        }
        for other in [
            r#"{"vector":[1],"metadata":{"vector":[#]}}"#,
            r#"{"metadata":{"a":{"vector":[#]}}}"#,
            r#"{"entries":[{"vector":[1]},{"metadata":{"vector":[#]}}]}"#,
            r#"{"filter":{"must":[{"field":"metadata.a","in":[#]}]}}"#,
        ] {
            assert!(overhead_bytes(other) > 999 * VALUE_BYTES, "{other}");
        }
    }

    #[test]
    fn vector_batch_fits_body_budget_but_tiny_objects_exceed_it() {
        let memory_bytes = RequestLimits::default().memory_bytes;
        let vector = ["-0.0123456"; 768].join(",");
        let entry = format!(r#"{{"namespace":"n","key":"k","metadata":{{"a":1}},"tags":["t"],"vector":[{vector}]}}"#);
        let batch = format!(r#"{{"entries":[{}]}}"#, vec![entry; 1_000].join(","));
        assert!(estimate_parsed_bytes(batch.as_bytes()) < memory_bytes / 30);
        let objects = r#"{"":0},"#.repeat(1_000);
        let repetitions = RequestLimits::default().body_bytes / objects.len();
        assert!(estimate_parsed_bytes(objects.as_bytes()) * repetitions > memory_bytes);
    }
}
