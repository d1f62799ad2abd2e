//! Rules for the size, documentation and contents of files and directories.

use crate::assert_no_violations;
use crate::source::{Source, sources};
use std::collections::BTreeMap;

const MAX_LINES_PER_FILE: usize = 500;
const MAX_FILES_PER_DIRECTORY: usize = 20;

/// The top-level directories that contain crates.
const CRATE_DIRECTORIES: [&str; 8] =
    ["proto", "text", "common", "clients/rust", "coordinator", "worker-agent", "bench", "tests"];

/// The test binaries whose `mod` declarations are checked. Each has a `main.rs` and modules.
const TEST_BINARIES: [&str; 3] = ["tests/tests/integration", "tests/tests/tidy", "worker-agent/tests/agent"];

fn all_sources() -> impl Iterator<Item = Source> {
    CRATE_DIRECTORIES.into_iter().flat_map(sources)
}

/// Counts the lines that are neither blank nor comments.
fn count_code_lines(text: &str) -> usize {
    text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

#[test]
fn blank_and_comment_lines_are_not_counted() {
    assert_eq!(count_code_lines("//! a\n\n/// b\nfn f() {\n    // c\n  \n} // d\n"), 2);
}

#[test]
fn files_are_within_the_line_limit() {
    let lengths = all_sources().map(|source| (count_code_lines(&source.text), source.path));
    let too_long = lengths.filter(|(lines, _)| *lines > MAX_LINES_PER_FILE);
    let violations: Vec<String> = too_long.map(|(lines, path)| format!("{path}: {lines} lines")).collect();
    assert_no_violations(&format!("a file may have at most {MAX_LINES_PER_FILE} lines of code"), &violations);
}

#[test]
fn directories_are_within_the_file_limit() {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for source in all_sources() {
        *counts.entry(source.path.rsplit_once('/').unwrap().0.to_owned()).or_default() += 1;
    }
    let too_large = counts.into_iter().filter(|(_, files)| *files > MAX_FILES_PER_DIRECTORY);
    let violations: Vec<String> = too_large.map(|(directory, files)| format!("{directory}: {files} files")).collect();
    assert_no_violations(&format!("a directory may have at most {MAX_FILES_PER_DIRECTORY} Rust files"), &violations);
}

#[test]
fn production_code_has_no_unwrap_or_placeholder() {
    let forbidden = [".unwrap()", ".unwrap_err()", "todo!(", "unimplemented!(", "dbg!("];
    let mut violations = Vec::new();
    for source in all_sources().filter(|source| !source.is_test() && !source.path.ends_with("/testing.rs")) {
        let line = source.code.lines().find(|line| forbidden.iter().any(|word| line.contains(word)));
        violations.extend(line.map(|line| format!("{}: {}", source.path, line.trim())));
    }
    assert_no_violations(&format!("only tests may use {forbidden:?}"), &violations);
}

/// Unit tests in files of their own are exempt, because their module documents their subject.
#[test]
fn files_start_with_a_module_comment() {
    let undocumented = all_sources().filter(|source| !source.text.starts_with("//!"));
    let violations: Vec<String> =
        undocumented.map(|source| source.path).filter(|path| !path.ends_with("tests.rs")).collect();
    assert_no_violations("a file must start with a `//!` comment", &violations);
}

/// Cargo ignores a file that no `mod` item declares, so its tests would silently not run.
#[test]
fn integration_test_files_are_declared_in_their_parent_module() {
    let mut violations = Vec::new();
    for binary in TEST_BINARIES {
        let files = sources(binary);
        let main = format!("{binary}/main.rs");
        for source in files.iter().filter(|source| source.path != main) {
            let module = source.path.trim_end_matches(".rs").trim_end_matches("/mod");
            let (directory, name) = module.rsplit_once('/').unwrap();
            let parent_paths = if directory == binary {
                vec![main.clone()]
            } else {
                vec![format!("{directory}/mod.rs"), format!("{directory}.rs")]
            };
            let parent = files.iter().find(|file| parent_paths.contains(&file.path));
            if !parent.is_some_and(|parent| declares_module(&parent.code, name)) {
                violations.push(source.path.clone());
            }
        }
    }
    assert_no_violations("a test file must be declared with `mod` in its parent module", &violations);
}

fn declares_module(code: &str, name: &str) -> bool {
    let declaration = format!("mod {name};");
    let mut visibilities = code.lines().filter_map(|line| line.strip_suffix(&declaration));
    visibilities.any(|visibility| visibility.is_empty() || visibility.starts_with("pub"))
}
