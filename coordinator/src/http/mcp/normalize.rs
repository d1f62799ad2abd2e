//! Converts the arguments that language models commonly send to the types of a tool's input schema.
//!
//! A conversion applies only if it has one reading. All other input is left for the parser to
//! reject. In particular, an unknown argument is never dropped and a text is never split, so a
//! call cannot select more memories than its arguments state.

use super::MESSAGE_COPIES;
use super::api_client::ToolResult;
use crate::routing::error::RequestError;
use crate::write::json_size::estimate_value_bytes;
use atoll_fairness::memory::Reservation;
use atoll_proto::api::problem::Problem;
use atoll_proto::types::exact_number::{self, INEXACT_NUMBER};
use atoll_proto::types::json::PlainJson;
use rmcp::model::JsonObject;
use serde_json::{Number, Value, json};

/// Arguments and their other names. A synonym applies unless the tool has an argument of that name.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("value", &["content", "text", "memory"]),
    ("text", &["query", "q", "question"]),
    ("key", &["id", "memory_id"]),
    ("keys", &["ids", "memory_ids", "key", "id", "memory_id"]),
    ("tags", &["labels", "tag"]),
    ("k", &["limit", "top_k", "max_results", "n_results"]),
    ("limit", &["k", "top_k", "max_results", "page_size"]),
    ("collection", &["collection_name"]),
    ("namespace", &["namespaces"]),
    ("filter", &["filters", "where"]),
    ("order", &["order_by", "sort"]),
    ("cursor", &["next_cursor"]),
    ("offset", &["next_offset"]),
    ("ttl_seconds", &["ttl"]),
    ("vector", &["embedding"]),
    ("recency", &["prefer_recent"]),
];

/// The synonyms that name one element of a list. Their text is literal, even if it looks like JSON.
const SINGULAR_SYNONYMS: [&str; 4] = ["key", "id", "memory_id", "tag"];

/// Returns `members` with the names and types of the object `schema`, and without absent values.
/// `pointer` is the object's JSON pointer within the arguments.
///
/// # Errors
///
/// Fails if an argument has two different values, or if a text has invalid JSON.
pub(super) fn normalize(members: JsonObject, schema: &Value, pointer: &str) -> ToolResult<JsonObject> {
    let Some(properties) = schema["properties"].as_object() else { return Ok(members) };

    let mut normalized = JsonObject::new();
    for (given_name, mut value) in members {
        if value.is_null() || value == "" {
            continue;
        }

        let spelling = to_snake_case(&given_name);
        let Some((name, property)) = find_property(&spelling, properties) else {
            normalized.insert(given_name, value);
            continue;
        };
        if value.is_string() && expected_type(property) == "array" && SINGULAR_SYNONYMS.contains(&spelling.as_str()) {
            value = Value::Array(vec![value]);
        }

        let pointer = format!("{pointer}/{name}");
        let value = convert(value, property, &pointer)?;
        let is_required = schema["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
        let is_empty_list = value == json!([]) && expected_type(property) != "string";
        if value.is_null() || (is_empty_list && !is_required) {
            continue;
        }

        if normalized.get(name).is_some_and(|earlier| *earlier != value) {
            let detail = format!("`{name}` and a synonym of it have different values; pass only `{name}`");
            return Err(Problem::invalid(pointer, detail).into());
        }
        normalized.insert(name.clone(), value);
    }

    Ok(normalized)
}

/// Converts `topK` to `top_k`.
fn to_snake_case(name: &str) -> String {
    let mut converted = String::new();
    for character in name.chars() {
        if character.is_ascii_uppercase() {
            converted.push('_');
        }
        converted.push(character.to_ascii_lowercase());
    }
    converted
}

fn find_property<'a>(name: &str, properties: &'a JsonObject) -> Option<(&'a String, &'a Value)> {
    let meanings = SYNONYMS.iter().filter(|(_, synonyms)| synonyms.contains(&name)).map(|(meaning, _)| *meaning);
    std::iter::once(name).chain(meanings).find_map(|name| properties.get_key_value(name))
}

/// Returns a schema's type other than `null`, or an empty string if it has none.
fn expected_type(schema: &Value) -> &str {
    let types = schema["type"].as_array().map_or(std::slice::from_ref(&schema["type"]), Vec::as_slice);
    types.iter().filter_map(Value::as_str).find(|name| *name != "null").unwrap_or_default()
}

fn convert(mut value: Value, schema: &Value, pointer: &str) -> ToolResult<Value> {
    let expected = expected_type(schema);
    let items = &schema["items"];
    let is_text_list = expected_type(items) == "string";

    if let Some(text) = value.as_str().map(str::trim)
        && expected != "string"
    {
        if text.starts_with('[') || (text.starts_with('{') && !is_text_list) {
            value = parse_json(text, pointer)?;
        } else if !is_text_list && let Some(scalar) = parse_scalar(text) {
            value = scalar;
        }
    }

    Ok(match (expected, value) {
        // A fraction's spelling is lost, so only an integer identifies a text.
        ("string", Value::Number(number)) if !number.is_f64() => number.to_string().into(),
        ("string", Value::String(text)) if schema.get("enum").is_some() => text.to_lowercase().into(),
        ("string", Value::Array(mut values)) if values.len() == 1 && values[0].is_string() => values.remove(0),
        ("integer", Value::Number(number)) => to_integer(number),
        ("array", Value::Array(values)) => {
            values.into_iter().map(|value| convert(value, items, pointer)).collect::<ToolResult<Value>>()?
        }
        ("array", single @ (Value::String(_) | Value::Number(_))) if is_text_list => {
            Value::Array(vec![convert(single, items, pointer)?])
        }
        // A boolean turns a group of options on or off.
        ("object", Value::Bool(true)) if schema.get("properties").is_some() => json!({}),
        ("object", Value::Bool(false)) if schema.get("properties").is_some() => Value::Null,
        ("object", Value::Object(members)) => normalize(members, schema, pointer)?.into(),
        (_, value) => value,
    })
}

/// Converts `5.0` to `5`, and returns other numbers unchanged.
fn to_integer(number: Number) -> Value {
    match number.as_f64() {
        Some(float) if f64::from(float as u32) == float => (float as u32).into(),
        Some(_) | None => number.into(),
    }
}

/// Parses a number, a boolean or null, as JSON or Python writes it.
fn parse_scalar(text: &str) -> Option<Value> {
    let words = [("null", Value::Null), ("none", Value::Null), ("true", json!(true)), ("false", json!(false))];
    match words.into_iter().find(|(word, _)| text.eq_ignore_ascii_case(word)) {
        Some((_, value)) => Some(value),
        None => text.parse::<Number>().ok().map(Value::Number),
    }
}

/// Parses a list or an object, with the checks that apply to a message.
fn parse_json(text: &str, pointer: &str) -> ToolResult<Value> {
    let invalid = |detail: String| Box::new(Problem::invalid(pointer, detail));

    let reservation = Reservation::new(MESSAGE_COPIES * estimate_value_bytes(text.as_bytes()));
    reservation.map_err(|error| RequestError::Memory(error).to_problem())?.hold_until_response();

    let parsed = serde_json::from_str::<PlainJson<Value>>(text);
    let PlainJson(value) = parsed.map_err(|error| invalid(format!("expected a JSON list or object: {error}")))?;
    if value.is_object() && !exact_number::is_exact_object(text.as_bytes()) {
        return Err(invalid(INEXACT_NUMBER.to_owned()));
    }

    Ok(value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::http::mcp::arguments::{KeysArguments, ListArguments, SearchArguments, StoreArguments};
    use schemars::JsonSchema;

    fn normalized<A: JsonSchema>(arguments: Value) -> ToolResult<Value> {
        let schema = schemars::schema_for!(A);
        normalize(arguments.as_object().unwrap().clone(), schema.as_value(), "").map(Value::Object)
    }

    #[test]
    fn strings_are_converted_to_the_expected_types() {
        let store = json!({"content": "42", "id": 7, "metadata": "{\"n\":\"1\"}", "tags": "a, b", "ttlSeconds": "60",
                           "vector": "[1, \"0.5\"]"});
        assert_eq!(
            normalized::<StoreArguments>(store).unwrap(),
            json!({"value": "42", "key": "7", "metadata": {"n": "1"}, "tags": ["a, b"], "ttl_seconds": 60,
                   "vector": [1, 0.5]})
        );

        let search = json!({"query": "[x]", "topK": 5.0, "mode": "Hybrid", "namespaces": ["ada"]});
        assert_eq!(
            normalized::<SearchArguments>(search).unwrap(),
            json!({"text": "[x]", "k": 5, "mode": "hybrid", "namespace": "ada"})
        );
    }

    #[test]
    fn recency_accepts_booleans_and_sloppy_members() {
        for (given, expected) in [
            (json!({"prefer_recent": "True"}), json!({"recency": {}})),
            (json!({"recency": false}), json!({})),
            (json!({"recency": {"weight": "0.5", "field": ""}}), json!({"recency": {"weight": 0.5}})),
        ] {
            assert_eq!(normalized::<SearchArguments>(given).unwrap(), expected);
        }
    }

    #[test]
    fn empty_values_are_absent() {
        let search = json!({"text": "x", "collection": "", "namespace": null, "prefix": "", "k": "None",
                            "filter": "null", "vector": [], "other": null});
        assert_eq!(normalized::<SearchArguments>(search).unwrap(), json!({"text": "x"}));
    }

    #[test]
    fn keys_are_never_split_or_reinterpreted() {
        for (given, keys) in [
            (json!({"keys": "a,b"}), json!(["a,b"])),
            (json!({"keys": "null"}), json!(["null"])),
            (json!({"keys": "007"}), json!(["007"])),
            (json!({"keys": []}), json!([])),
            (json!({"ids": "[\"a\", 2]"}), json!(["a", "2"])),
            (json!({"key": "[\"a\",2]"}), json!(["[\"a\",2]"])),
        ] {
            assert_eq!(normalized::<KeysArguments>(given).unwrap(), json!({"keys": keys}));
        }
        assert!(normalized::<KeysArguments>(json!({"key": "a", "keys": ["b"]})).is_err());
    }

    #[test]
    fn unclear_restrictions_are_left_for_the_parser_to_reject() {
        for arguments in [
            json!({"user_id": "ada"}),
            json!({"namespace": []}),
            json!({"namespace": ["ada", "bob"]}),
            json!({"namespace": 1.5}),
            json!({"filter": "tags = work"}),
            json!({"filter": false}),
            json!({"limit": 2.5}),
        ] {
            assert_eq!(normalized::<ListArguments>(arguments.clone()).unwrap(), arguments);
            assert!(serde_json::from_value::<ListArguments>(arguments).is_err());
        }
    }

    #[test]
    fn json_in_a_string_gets_the_checks_of_a_message() {
        for metadata in [
            "{'a': 1}".to_owned(),
            r#"{"a":1,"a":2}"#.to_owned(),
            r#"{"a":123456789012345678901234567890}"#.to_owned(),
            format!(r#"{{"a":{{"{}":"1"}}}}"#, atoll_proto::types::json::RESERVED_KEY),
            "[".repeat(1_000),
        ] {
            let problem = normalized::<StoreArguments>(json!({"metadata": metadata})).unwrap_err();
            assert_eq!(problem.errors[0].pointer, "/metadata", "{metadata}");
        }
    }
}
