//! Verifies that `docs/reference/configuration.md` matches the JSON schemas that the binaries print
//! with `config --schema`. If `ATOLL_WRITE_DOCS` is set, the test regenerates the tables between
//! the page's marker comments instead.

#![allow(clippy::unwrap_used)]

use cluster_tests::support::processes::binary_path;
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};
use std::process::Command;

const WRITE_DOCS_ENV: &str = "ATOLL_WRITE_DOCS";
const REGENERATE_COMMAND: &str = "cargo build -p atoll -p atoll-agent && \
     ATOLL_WRITE_DOCS=1 cargo test -p cluster-tests --test integration configuration_reference";

fn page_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs/reference/configuration.md")
}

/// Returns the configuration schema of the binary `name`. Like all integration tests, this requires
/// `cargo build --workspace` first.
fn config_schema(name: &str) -> Value {
    let run = Command::new(binary_path(name)).args(["config", "--schema"]).output().unwrap();
    assert!(run.status.success(), "{name} config --schema: {}", String::from_utf8_lossy(&run.stderr));
    serde_json::from_slice(&run.stdout).unwrap()
}

/// Renders the settings of a section as Markdown table rows, followed by those of its subsections.
fn table_rows(schema: &Value, section: &Value, prefix: &str) -> String {
    let required: Vec<&str> = section["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let mut rows = String::new();
    let mut sections = String::new();
    for (key, setting) in section["properties"].as_object().unwrap() {
        let path = format!("{prefix}{key}");
        // A map of sections, whose names the operator chooses.
        let (path, setting) = match setting.get("additionalProperties").filter(|value| value.get("$ref").is_some()) {
            Some(named_section) => (format!("{path}.NAME"), named_section),
            None => (path, setting),
        };
        let definition = schema_reference(setting).map(|reference| resolve_reference(schema, reference));
        if let Some(inner) = definition.filter(|definition| definition.get("properties").is_some()) {
            sections.push_str(&self::table_rows(schema, inner, &format!("{path}.")));
            continue;
        }
        let description =
            setting["description"].as_str().unwrap_or_else(|| panic!("{path} has no doc comment")).replace('\n', " ");
        let type_name = match definition {
            // An enum, which is written as a string.
            Some(_) => "string".to_owned(),
            None => toml_type(setting.as_object().unwrap()),
        };
        let default = match setting.get("default") {
            _ if required.contains(&key.as_str()) => "required".to_owned(),
            None | Some(Value::Null) => String::new(),
            Some(default) => format!("`{default}`"),
        };
        rows.push_str(&format!("| `{path}` | {type_name} | {default} | {description} |\n"));
    }
    rows + &sections
}

/// Returns the `$ref` to a setting's type, if any. An optional setting has it inside `anyOf`.
fn schema_reference(setting: &Value) -> Option<&Value> {
    let mut alternatives = setting.get("anyOf").and_then(Value::as_array).into_iter().flatten();
    setting.get("$ref").or_else(|| alternatives.find_map(|other| other.get("$ref")))
}

fn resolve_reference<'a>(schema: &'a Value, reference: &Value) -> &'a Value {
    let pointer = reference.as_str().and_then(|reference| reference.strip_prefix('#')).unwrap();
    schema.pointer(pointer).unwrap_or_else(|| panic!("the schema has no {pointer}"))
}

/// Returns the TOML name of a setting's type.
fn toml_type(setting: &Map<String, Value>) -> String {
    // An optional setting lists several types, one of which is null.
    let types = setting["type"].as_array().cloned().unwrap_or_else(|| vec![setting["type"].clone()]);
    match types.iter().filter_map(Value::as_str).find(|type_name| *type_name != "null").unwrap() {
        "array" => format!("array of {}s", toml_type(setting["items"].as_object().unwrap())),
        "number" => "float".to_owned(),
        "object" => "table".to_owned(),
        other => other.to_owned(),
    }
}

/// Returns `page` with the text between the marker comments of the binary `name` replaced by
/// `table`.
fn replace_table(page: &str, name: &str, table: &str) -> String {
    let (begin, end) = (format!("<!-- {name} config --schema -->\n"), format!("<!-- {name}: end -->"));
    let (before, rest) = page.split_once(&begin).unwrap_or_else(|| panic!("the page has no marker {begin}"));
    let (_, after) = rest.split_once(&end).unwrap_or_else(|| panic!("the page has no marker {end}"));
    format!("{before}{begin}{table}{end}{after}")
}

#[test]
fn reference_matches_the_configuration_schemas() {
    let on_disk = std::fs::read_to_string(page_path()).unwrap();
    let mut generated = on_disk.clone();
    for name in ["atoll", "atoll-agent"] {
        let schema = config_schema(name);
        let rows = table_rows(&schema, &schema, "");
        assert!(rows.lines().count() > 20, "{name} has suspiciously few settings: {rows}");
        generated = replace_table(
            &generated,
            name,
            &format!("| key | type | default | description |\n| --- | --- | --- | --- |\n{rows}"),
        );
    }
    if generated != on_disk && std::env::var_os(WRITE_DOCS_ENV).is_some() {
        std::fs::write(page_path(), &generated).unwrap();
        return;
    }
    let first_difference = generated.lines().zip(on_disk.lines()).find(|(generated, on_disk)| generated != on_disk);
    assert!(
        generated == on_disk,
        "docs/reference/configuration.md is out of date; run\n  {REGENERATE_COMMAND}\nfirst difference: \
         {first_difference:#?}"
    );
}
