//! Verifies that the table in `docs/reference/errors.md` lists every problem code. If
//! `ATOLL_WRITE_DOCS` is set, the test regenerates the table instead.

#![allow(clippy::unwrap_used)]

use atoll_proto::api::problem::ProblemCode;

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/errors.md");
const BEGIN_MARKER: &str = "<!-- problem codes -->\n";
const END_MARKER: &str = "<!-- problem codes: end -->";

#[test]
fn reference_lists_every_problem_code() {
    let mut table = String::from("| status | code | title | retryable |\n| --- | --- | --- | --- |\n");
    for code in ProblemCode::ALL {
        let retryable = if code.retryable() { "yes" } else { "no" };
        table.push_str(&format!("| {} | `{code}` | {} | {retryable} |\n", code.status(), code.title()));
    }
    let page = std::fs::read_to_string(PAGE_PATH).unwrap();
    let (before, rest) = page.split_once(BEGIN_MARKER).unwrap();
    let (documented, after) = rest.split_once(END_MARKER).unwrap();
    if std::env::var_os("ATOLL_WRITE_DOCS").is_some() {
        std::fs::write(PAGE_PATH, format!("{before}{BEGIN_MARKER}{table}{END_MARKER}{after}")).unwrap();
        return;
    }
    assert!(
        documented == table,
        "docs/reference/errors.md is out of date; \
         run ATOLL_WRITE_DOCS=1 cargo test -p atoll-proto --test errors_reference"
    );
}
