//! Checks the repository's structural rules by reading its source files.

#![allow(clippy::unwrap_used)]

mod boundaries;
mod files;
mod guarantees;
mod layers;
mod released;
mod source;

/// Fails with one line for each violation of `rule`.
#[track_caller]
fn assert_no_violations(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n{}", violations.join("\n"));
}
