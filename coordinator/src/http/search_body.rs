//! The body of a search, read in less time.
//!
//! Nearly all of it is the vector, and serde takes some 470 instructions for each of its numbers: near a fifth of all that a coordinator does before it
//! can ask a worker. So the numbers are lifted out and read in one loop, and serde gets the rest. What is in any way unusual or wrong is left to
//! serde whole: what a body means, and how a fault is told, is decided there alone.

use super::decimal::short_decimal;
use super::json::{Body, parse};
use super::problem::{Answer, ApiError};
use super::state::App;
use atoll_proto::Vector;
use atoll_proto::search::SearchRequest;
use axum::extract::{FromRequest, Request};

/// The same as `Body<SearchRequest>`.
pub(super) struct SearchBody(pub(super) Body<SearchRequest>);

impl FromRequest<App> for SearchBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &App) -> Answer<Self> {
        let read = |raw: &[u8]| with_vector_lifted_out(raw).map_or_else(|| parse(raw), Ok);
        Body::read(request, app, read).await.map(Self)
    }
}

/// None unless it is a sound request whose vector is an array of numbers.
fn with_vector_lifted_out(raw: &[u8]) -> Option<SearchRequest> {
    let from_vector = value_of_vector(raw)?;
    let (numbers, after) = numbers(from_vector)?;
    let rest = [&raw[..raw.len() - from_vector.len()], b"null", after].concat();
    let request: SearchRequest = serde_json::from_slice(&rest).ok()?;
    Some(SearchRequest { vector: Some(Vector::new(numbers).ok()?), ..request })
}

/// The text from the value of the outermost object's member `vector` on. Whether what comes before is JSON is for serde to say.
fn value_of_vector(mut text: &[u8]) -> Option<&[u8]> {
    let mut depth = 0_usize;
    loop {
        if depth == 1
            && let Some(after_name) = text.strip_prefix(b"\"vector\"")
            && let Some(value) = skip_spaces(after_name).strip_prefix(b":")
        {
            return Some(skip_spaces(value));
        }
        let (byte, after) = text.split_first()?;
        text = after;
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.checked_sub(1)?,
            b'"' => text = after_string(text)?,
            _ => {}
        }
    }
}

/// The text behind a string that has been opened.
fn after_string(mut text: &[u8]) -> Option<&[u8]> {
    loop {
        match text {
            [b'"', after @ ..] => return Some(after),
            [b'\\', _, after @ ..] | [_, after @ ..] => text = after,
            [] => return None,
        }
    }
}

/// The array of numbers that a text begins with, and the text behind it.
fn numbers(text: &[u8]) -> Option<(Vec<f32>, &[u8])> {
    let mut text = text.strip_prefix(b"[")?;
    // Room for as many as most have.
    let mut numbers = Vec::with_capacity(512);
    loop {
        text = skip_spaces(text);
        let (number, length) = short_decimal(text).or_else(|| any_number(text))?;
        numbers.push(number);
        match skip_spaces(&text[length..]) {
            [b',', after @ ..] => text = after,
            [b']', after @ ..] => return Some((numbers, after)),
            _ => return None,
        }
    }
}

/// The number that a text begins with, as [`Vector`] has serde read it, and its length in bytes.
fn any_number(text: &[u8]) -> Option<(f32, usize)> {
    let mut numbers = serde_json::Deserializer::from_slice(text).into_iter::<f64>();
    Some((numbers.next()?.ok()? as f32, numbers.byte_offset()))
}

/// JSON's, which are fewer than ASCII's.
fn skip_spaces(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t' | b'\n' | b'\r', after @ ..] = text {
        text = after;
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    /// Asserts that what is lifted out is what serde reads, to the bit; says whether it was.
    fn is_lifted_out(body: &str) -> bool {
        let Some(lifted) = with_vector_lifted_out(body.as_bytes()) else { return false };
        let by_serde = serde_json::from_str::<SearchRequest>(body).unwrap_or_else(|error| panic!("{body}: {error}"));
        // As text, which tells 0 from -0.
        assert_eq!(format!("{lifted:?}"), format!("{by_serde:?}"), "{body}");
        true
    }

    #[test]
    fn usual_bodies_are_read_the_quick_way() {
        for body in [
            r#"{"vector":[0.1,-2,3e-5,-0,1E+2,0.12345678901234567890123],"all":true}"#,
            "{ \"k\": 3,\n \"vector\" : [ 1.5 ,\t2 ] }",
            r#"{"filter":{"must":[{"field":"metadata.a","eq":"\"vector\":[9] }\\"}]},"vector":[1]}"#,
            r#"{"filter":{"must":[{"field":"metadata.a","eq":{"vector":[9]}}]},"vector":[1]}"#,
            r#"{"prefix":"vector","include":["vector"],"vector":[1]}"#,
        ] {
            assert!(is_lifted_out(body), "{body}");
        }
    }

    #[test]
    fn all_else_is_left_to_serde() {
        let vectors = [
            "[]", "[1,]", "[+1]", "[01]", "[.5]", "[1.]", "[1.e2]", "[1e]", "[-]", "[nan]", "[inf]", "[1e39]", "[1 2]",
            "[\u{c}1]", "null",
        ];
        let others = [
            r#"{"vector":[1],"vector":[2]}"#,
            r#"{"vector":{"b64":"AACAPw=="}}"#,
            r#"{"filter":{"must":[{"field":"metadata.a","eq":{"vector":[9]}}]}}"#,
            r#"["vector":[1]]"#,
            r#"{"vector":[1]} x"#,
            r#"{"vector":[1"#,
            r#"}{"vector":[1]}"#,
        ];
        let bodies = vectors.map(|vector| format!(r#"{{"vector":{vector},"namespaces":["a","b"]}}"#));
        for body in bodies.iter().map(String::as_str).chain(others) {
            assert!(!is_lifted_out(body), "{body}");
        }
    }

    proptest! {
        #[test]
        fn numbers_are_what_serde_makes_of_them(numbers in prop::collection::vec("-?([0-9]|[1-9][0-9]{0,22})(\\.[0-9]{1,25})?([eE](-[0-9]{1,2}|\\+?[0-9]))?", 1..9)) {
            let body = format!(r#"{{"vector":[{}],"namespaces":["a"]}}"#, numbers.join(","));
            prop_assert!(is_lifted_out(&body));
        }

        #[test]
        fn nothing_is_taken_that_serde_refuses(number in "[-+0-9.eE, \\]]{1,5}", at in 0..60_usize, stray in "[\\[\\]{}\"\\\\:,0]?") {
            is_lifted_out(&format!(r#"{{"vector":[{number}],"namespaces":["a","b"]}}"#));
            let mut body = r#"{"prefix":"a","partial":{"allow":true},"vector":[1.5,-2],"k":3}"#.to_owned();
            body.replace_range(at..=at, &stray);
            is_lifted_out(&body);
        }
    }
}
