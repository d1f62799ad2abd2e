//! Keeps the page of guarantees in line with the tests that it names.

use crate::assert_no_violations;
use crate::source::{sources, workspace_root};

const PAGE: &str = "docs/reference/guarantees.md";

#[test]
fn every_promise_names_tests_that_exist() {
    let page = std::fs::read_to_string(workspace_root().join(PAGE)).unwrap();
    let tests: String = sources("tests/tests/integration").into_iter().map(|source| source.text).collect();

    let rows = page.lines().filter(|line| line.starts_with("| "));
    let last_cells = rows.filter_map(|row| row.rsplit('|').nth(1)).map(str::trim);
    let names: Vec<&str> =
        last_cells.filter(|cell| !["Tests", "---"].contains(cell)).flat_map(|cell| cell.split(", ")).collect();
    assert!(!names.is_empty(), "{PAGE} has no table");

    let is_missing = |name: &&str| !tests.contains(&format!("fn {}()", name.trim_matches('`')));
    let violations: Vec<String> = names.into_iter().filter(is_missing).map(|name| format!("{name:?}")).collect();
    assert_no_violations(&format!("{PAGE} must name existing tests"), &violations);
}
