#![allow(clippy::unwrap_used)]
use super::*;

fn names(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Maps `row` of JSON Lines whose sample is the line `sampled`.
fn map_after(options: &MappingOptions, sampled: &str, row: &str) -> Result<String, String> {
    let columns = Record::from_json(1, sampled.as_bytes()).cells.into_keys().collect();
    let mapping = Mapping::resolve(options, &Schema { columns, is_open: true, ..Schema::default() }).unwrap();
    let (line, reason) = mapping.to_line(4, Record::from_json(5, row.as_bytes()), None);
    reason.map_or_else(|| Ok(String::from_utf8(line).unwrap()), Err)
}

fn map(options: &MappingOptions, row: &str) -> String {
    map_after(options, row, row).unwrap()
}

#[test]
fn common_names_apply_after_the_sample_unless_an_option_overrides_them() {
    let sampled = r#"{"id":0}"#;
    let row = r#"{"id":1,"namespace":"z","Text":"t","emb":[1]}"#;
    assert_eq!(
        map_after(&MappingOptions::default(), sampled, row).unwrap(),
        r#"{"key":"1","namespace":"z","value":"t","vector":[1]}"#
    );
    let options = MappingOptions { value_column: Some(String::new()), ..MappingOptions::default() };
    assert!(map_after(&options, sampled, row).unwrap().contains(r#""metadata":{"Text":"t"}"#));
}

#[test]
fn column_may_repeat_but_not_replace_a_metadata_member() {
    let options = MappingOptions::default();
    assert!(map(&options, r#"{"id":1,"metadata":{"a":[1, 2]},"a":[1,2]}"#).contains(r#"{"a":[1, 2]}"#));
    let row = r#"{"id":1,"metadata":{"a":"inner"},"a":"outer"}"#;
    let reason = map_after(&options, row, row).unwrap_err();
    assert!(reason.contains("column `a`") && reason.contains("--exclude-columns"), "{reason}");
}

#[test]
fn common_names_are_detected_and_other_columns_become_metadata() {
    assert_eq!(
        map(&MappingOptions::default(), r#"{"id":17,"n":1.10,"none":null,"text":"t","emb":[1,0]}"#),
        r#"{"key":"17","metadata":{"n":1.10},"namespace":"default","value":"t","vector":[1,0]}"#
    );
}

#[test]
fn text_cells_are_converted() {
    let options = MappingOptions { row_keys: true, exclude_columns: names("x"), ..MappingOptions::default() };
    let row =
        r#"{"vector":"[1. 2.]","tags":"a, b","metadata":"{\"a\":[\n1]}","created_at":"2024-05-06 07:08:09","x":1}"#;
    let expected = concat!(
        r#"{"created_at":"2024-05-06T07:08:09Z","key":"4","metadata":{"a":[ 1]},"namespace":"default","#,
        r#""tags":["a","b"],"vector":"[1.,2.]"}"#
    );
    assert_eq!(map(&options, row), expected);
}

#[test]
fn ambiguous_or_unknown_columns_are_errors() {
    let schema = Schema {
        columns: names("tenant id a b"),
        vector_columns: names("a b"),
        primary_key: names("tenant id"),
        ..Schema::default()
    };
    let mut options = MappingOptions { namespace_column: Some("tenant".to_owned()), ..MappingOptions::default() };
    assert!(Mapping::resolve(&options, &schema).unwrap_err().contains("--vector-column"));
    options.vector_column = Some("c".to_owned());
    assert!(Mapping::resolve(&options, &schema).unwrap_err().contains("no column `c`"));
    options.vector_column = Some("b".to_owned());
    assert_eq!(Mapping::resolve(&options, &schema).unwrap().columns[&EntryField::Key], "id");
}

#[test]
fn key_parts_are_joined_unambiguously_and_stay_in_the_metadata() {
    let options = MappingOptions { key_column: names("a b"), ..MappingOptions::default() };
    assert_eq!(
        map(&options, r#"{"a":"x:y","b":2}"#),
        r#"{"key":"x:y:2","metadata":{"a":"x:y","b":2},"namespace":"default"}"#
    );
    assert!(map(&options, r#"{"a":"x","b":"y:2"}"#).starts_with(r#"{"key":"x:y%3A2""#));
    assert!(map_after(&options, r#"{"a":1,"b":2}"#, r#"{"a":1}"#).unwrap_err().contains("column `b` is null"));
}

#[test]
fn paths_move_members_out_of_a_json_column() {
    let options = MappingOptions {
        namespace_column: Some("payload.user.id".to_owned()),
        value_column: Some("payload.data".to_owned()),
        metadata_column: Some("payload".to_owned()),
        ..MappingOptions::default()
    };
    let payload = r#"{"data":"tea","user":{"id":7,"age":3}}"#;

    for payload in [payload.to_owned(), to_cell(payload).get().to_owned()] {
        assert_eq!(
            map(&options, &format!(r#"{{"id":1,"payload":{payload}}}"#)),
            r#"{"key":"1","metadata":{"user":{"age":3}},"namespace":"7","value":"tea"}"#
        );
    }
}

#[test]
fn server_assigned_fields_are_ignored_only_in_entries() {
    let options = MappingOptions::default();
    assert_eq!(map(&options, r#"{"namespace":"n","key":"k","version":3}"#), r#"{"key":"k","namespace":"n"}"#);
    assert!(map(&options, r#"{"id":"k","version":3}"#).contains(r#""metadata":{"version":3}"#));
}
