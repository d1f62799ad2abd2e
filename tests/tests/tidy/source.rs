//! Reads the workspace's source files and manifests, and searches them as text.

use std::path::{Path, PathBuf};

/// A Rust file.
pub(crate) struct Source {
    /// The path relative to the workspace's root.
    pub(crate) path: String,
    /// The complete text.
    pub(crate) text: String,
    /// The text without comment lines and without the inline `tests` module.
    pub(crate) code: String,
}

impl Source {
    /// Returns true if the file is compiled only for tests or benchmarks.
    pub(crate) fn is_test(&self) -> bool {
        let in_test_directory = self.path.split('/').any(|name| ["tests", "benches", "simulation"].contains(&name));
        in_test_directory || self.path.ends_with("tests.rs")
    }
}

/// Returns the workspace's root directory.
pub(crate) fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().canonicalize().unwrap()
}

/// Returns all Rust files under a directory, sorted by path.
///
/// Panics if there are none, so that a rule cannot pass because its directory was renamed.
pub(crate) fn sources(directory: &str) -> Vec<Source> {
    let root = workspace_root();
    let mut pending = vec![root.join(directory)];
    let mut found = Vec::new();
    while let Some(next) = pending.pop() {
        let entries = std::fs::read_dir(&next).unwrap_or_else(|error| panic!("{}: {error}", next.display()));
        for entry in entries.flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            if path.is_dir() && name != "target" && !name.to_string_lossy().starts_with('.') {
                pending.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let path = path.strip_prefix(&root).unwrap().to_string_lossy().into_owned();
                found.push(Source { path, code: production_code(&text), text });
            }
        }
    }
    assert!(!found.is_empty(), "{directory} contains no Rust files");
    found.sort_by(|left, right| left.path.cmp(&right.path));
    found
}

/// Returns the Rust files under a directory that are not tests.
pub(crate) fn production_sources(directory: &str) -> Vec<Source> {
    sources(directory).into_iter().filter(|source| !source.is_test()).collect()
}

/// Removes comment lines and the inline `tests` module, which is always last in a file.
fn production_code(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<&str>>().join("\n")
}

/// Returns true if a character can be part of an identifier.
pub(crate) fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns the offsets at which `word` occurs and does not continue an identifier.
pub(crate) fn word_start_offsets(text: &str, word: &str) -> impl Iterator<Item = usize> {
    let offsets = text.match_indices(word).map(|(offset, _)| offset);
    offsets.filter(|offset| !text[..*offset].ends_with(is_identifier_char))
}

/// Returns the sorted names in the `[dependencies]` section of the crate in a directory.
pub(crate) fn dependencies(directory: &str) -> Vec<String> {
    let manifest = std::fs::read_to_string(workspace_root().join(directory).join("Cargo.toml")).unwrap();
    let section = manifest.split("[dependencies]").nth(1).unwrap().split("\n[").next().unwrap();
    let names = section.lines().filter_map(|line| line.split(|c| !is_identifier_char(c) && c != '-').next());
    let mut names: Vec<String> = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    names.sort();
    names
}

#[test]
fn word_is_not_found_inside_an_identifier() {
    assert_eq!(word_start_offsets("use axum::Router;", "axum::").next(), Some(4));
    assert_eq!(word_start_offsets("use taxum::Router;", "axum::").next(), None);
}

#[test]
fn production_code_excludes_comments_and_inline_tests() {
    assert_eq!(production_code("a\n// b\n#[cfg(test)]\nmod tests {\nx.unwrap()"), "a");
}
