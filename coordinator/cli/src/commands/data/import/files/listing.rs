//! Finds the files that the arguments of an import name.

use super::format::Format;
use super::{detect_format, is_regular_file, open_input};
use crate::output::error::CommandError;
use crate::output::{pluralize, print_stderr};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use walkdir::{DirEntry, WalkDir};

/// The width to which numbers in file names are padded for sorting.
const SORTED_DIGITS: usize = 20;

/// The files of an import.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) files: Vec<SourceFile>,
    /// The files and directories that the command names.
    pub(super) arguments: Vec<SourceFile>,
    /// The number of files in the directories that have another format.
    pub(super) skipped_files: u64,
}

#[derive(Clone)]
pub(super) struct SourceFile {
    pub(super) path: PathBuf,
    /// The path as messages state it. For a document, this is also its passages' `source`.
    pub(super) name: Arc<str>,
    /// `None` for a pipe whose format is not stated, because a pipe can be read only once.
    pub(super) format: Option<Format>,
}

/// The options of an import that affect its listing.
#[derive(Clone, Copy, Default)]
pub(super) struct ListOptions<'a> {
    pub(super) format: Option<Format>,
    /// Replaces the only argument's directory in the names of documents.
    pub(super) source_name: Option<&'a str>,
    /// Whether a directory may have lost its last document.
    pub(super) allows_no_documents: bool,
}

/// Lists the files in the arguments' order, each only once. Fails if their formats differ.
pub(super) fn list(arguments: &[&Path], options: ListOptions<'_>) -> Result<Listing, CommandError> {
    let stated = options.format;
    let mut listing = Listing::default();
    for &path in arguments {
        let name = display_name(path).map_err(read_error(path))?;
        listing.arguments.push(SourceFile { path: path.to_owned(), name: name.as_str().into(), format: stated });

        if path != Path::new("-") && path.is_dir() {
            listing.add_directory(path, &name, options)?;
        } else if is_regular_file(path) {
            listing.add_file(path, &name, stated)?;
        } else if arguments.len() == 1 && stated != Some(Format::Text) {
            listing.files.push(SourceFile { path: path.to_owned(), name: name.into(), format: stated });
        } else {
            let reason = "a pipe must be the only source, and cannot be a document; save it as a file";
            let missing = path.metadata().err().filter(|_| path != Path::new("-"));
            return Err(read_error(path)(missing.unwrap_or_else(|| io::Error::other(reason))));
        }
    }

    if listing.has_documents() {
        listing.name_documents(options.source_name)?;
    }

    let mut names = BTreeSet::new();
    listing.files.retain(|file| names.insert(Arc::clone(&file.name)));

    let family = |file: &SourceFile| file.format.map(Format::family);
    if let Some([first, second]) = listing.files.array_windows().find(|[a, b]| family(a) != family(b)) {
        let message = format!("{} and {} have different formats; import them separately", first.name, second.name);
        return Err(CommandError::Usage(message));
    }

    Ok(listing)
}

impl Listing {
    pub(super) fn has_documents(&self) -> bool {
        self.files.iter().all(|file| file.format == Some(Format::Text))
    }

    /// Names each document by its absolute path, which no other file has, and which does not depend on the
    /// working directory or on the argument's spelling.
    fn name_documents(&mut self, source_name: Option<&str>) -> Result<(), CommandError> {
        if source_name.is_some_and(|name| name.contains('/')) {
            let message = "a source name for documents must not contain /, because it could overlap another source";
            return Err(CommandError::Usage(message.to_owned()));
        }

        for argument in &mut self.arguments {
            let absolute = resolve_directories(&argument.path).map_err(read_error(&argument.path))?;
            let name = match source_name {
                Some(name) if argument.path.is_dir() => PathBuf::from(name),
                Some(name) => Path::new(name).join(absolute.file_name().unwrap_or_default()),
                None => absolute,
            };
            argument.name = require_utf8(&name)?.trim_end_matches('/').into();
        }

        for file in &mut self.files {
            require_utf8(&file.path)?;

            let rename = |argument: &SourceFile| {
                let relative = file.path.strip_prefix(&argument.path).ok()?;
                let is_below = relative.components().all(|component| matches!(component, Component::Normal(_)));
                let separator = if relative.as_os_str().is_empty() { "" } else { "/" };
                is_below.then(|| format!("{}{separator}{}", argument.name, relative.display()))
            };
            file.name = self.arguments.iter().find_map(rename).expect("every file is from an argument").into();
        }

        Ok(())
    }

    fn add_file(&mut self, path: &Path, name: &str, stated: Option<Format>) -> Result<(), CommandError> {
        let detect = || detect_format(path, &mut open_input(path)?);
        let format = stated.map_or_else(detect, Ok).map_err(read_error(path))?;

        self.files.push(SourceFile { path: path.to_owned(), name: name.into(), format: Some(format) });
        Ok(())
    }

    /// Adds the files of the stated format, or else of the most common one.
    fn add_directory(&mut self, directory: &Path, name: &str, options: ListOptions<'_>) -> Result<(), CommandError> {
        let stated = options.format;
        if directory.join("_delta_log").is_dir() {
            let reason = "a Delta Lake table also has files with deleted rows; write its current rows to Parquet";
            return Err(read_error(directory)(io::Error::other(reason)));
        }

        let found = walk(directory)?;
        let mut by_format: BTreeMap<Format, Vec<&Path>> = BTreeMap::new();
        for relative in &found {
            if let Some(format) = Format::from_name(relative) {
                by_format.entry(format.family()).or_default().push(relative);
            }
        }

        // A data set often comes with a README.
        let weight = |paths: &[&Path]| paths.iter().filter(|path| !is_readme(path)).count();
        let most_common = by_format.iter().rev().max_by_key(|(_, paths)| weight(paths)).map(|(format, _)| *format);
        let selected = stated.map(Format::family).or(most_common).unwrap_or(Format::Text);

        let mut paths = by_format.remove(&selected).unwrap_or_default();
        if paths.is_empty() && !(options.allows_no_documents && selected == Format::Text) {
            return Err(no_files(directory));
        }
        self.skipped_files += (found.len() - paths.len()) as u64;

        if selected == Format::Text {
            remove_escaping_links(directory, &mut paths)?;
        }

        // A document that is not text is rejected later, and does not stop the import.
        let format = if selected == Format::Text { Some(selected) } else { stated };
        for relative in paths {
            self.add_file(&directory.join(relative), &format!("{name}/{}", relative.display()), format)?;
        }

        Ok(())
    }
}

/// Returns the relative paths of the files in a directory tree, with `part-2` before `part-10`.
fn walk(directory: &Path) -> Result<Vec<PathBuf>, CommandError> {
    let is_visible = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        entry.depth() == 0 || !(name.starts_with('.') || name == "node_modules")
    };

    let mut paths = Vec::new();
    for entry in WalkDir::new(directory).follow_links(true).into_iter().filter_entry(is_visible) {
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) if error.loop_ancestor().is_some() => continue,
            Err(error) if error.path().is_some_and(is_irrelevant_link) => continue,
            Err(error) => return Err(CommandError::Failed(format!("cannot list {}: {error}", directory.display()))),
        };

        let relative = entry.path().strip_prefix(directory).unwrap_or(entry.path());
        if entry.file_type().is_file() && !is_bookkeeping(relative) {
            paths.push(relative.to_owned());
        }
    }

    paths.sort_by_cached_key(|path| (pad_numbers(&path.to_string_lossy()), path.clone()));
    Ok(paths)
}

/// Returns whether `path` is a broken link that is not a missing part of a data set.
fn is_irrelevant_link(path: &Path) -> bool {
    let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let is_data = !is_hidden && Format::from_name(path).is_some_and(|format| format != Format::Text);
    path.is_symlink() && !path.exists() && !is_data
}

/// Removes the documents that a link takes from outside `directory`, which could be another tenant's or
/// a secret. Data sets keep their links, because download caches consist of them.
fn remove_escaping_links(directory: &Path, paths: &mut Vec<&Path>) -> Result<(), CommandError> {
    let root = directory.canonicalize().map_err(read_error(directory))?;
    let is_inside = |relative: &Path| root.join(relative).canonicalize().is_ok_and(|path| path.starts_with(&root));
    let escapes = |relative: &mut &Path| !relative.ancestors().all(is_inside);

    let removed: Vec<&Path> = paths.extract_if(.., escapes).collect();
    if let Some(example) = removed.first() {
        print_stderr(format_args!(
            "warning: skipping {} that links take from outside the directory, such as {:?}; to import a linked \
             directory, name it in the command",
            pluralize(removed.len() as u64, "document"),
            directory.join(example)
        ));
    }

    Ok(())
}

/// A lossy conversion could give 2 documents the same name.
fn require_utf8(path: &Path) -> Result<&str, CommandError> {
    path.to_str().ok_or_else(|| CommandError::Failed(format!("the path {path:?} is not UTF-8; rename the file")))
}

/// Recognizes `_SUCCESS`, `_temporary/…` and similar files of Spark and Hive. Documents may have
/// such names, as in `_index.md`.
fn is_bookkeeping(relative: &Path) -> bool {
    let mut names = relative.iter().map(|name| name.to_string_lossy());
    Format::from_name(relative) != Some(Format::Text) && names.any(|name| name.starts_with('_') && !name.contains('='))
}

fn is_readme(path: &Path) -> bool {
    path.file_stem().is_some_and(|stem| stem.eq_ignore_ascii_case("readme") || stem.eq_ignore_ascii_case("license"))
}

fn pad_numbers(name: &str) -> Vec<u8> {
    let mut padded = Vec::new();
    for run in name.as_bytes().chunk_by(|left, right| left.is_ascii_digit() == right.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            padded.resize(padded.len() + SORTED_DIGITS.saturating_sub(run.len()), b'0');
        }
        padded.extend(run);
    }

    padded
}

/// Returns the path as it was typed, without `./` and a trailing slash. The current directory gets
/// its own name.
fn display_name(path: &Path) -> io::Result<String> {
    let normalized: PathBuf = path.components().filter(|component| *component != Component::CurDir).collect();
    if !normalized.as_os_str().is_empty() {
        return Ok(normalized.to_string_lossy().into_owned());
    }

    Ok(path.canonicalize()?.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

/// Returns the canonical path, except that a link to a file keeps its name, as it does within a directory.
fn resolve_directories(path: &Path) -> io::Result<PathBuf> {
    let absolute = std::path::absolute(path)?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(directory), Some(name)) if !path.is_dir() => Ok(directory.canonicalize()?.join(name)),
        _ => absolute.canonicalize(),
    }
}

fn no_files(directory: &Path) -> CommandError {
    CommandError::Failed(format!(
        "{} has no files to import; their names must end in .md, .txt, .parquet, .csv, .jsonl or another format's \
         extension, and match --format if you pass it",
        directory.display()
    ))
}

fn read_error(path: &Path) -> impl Fn(io::Error) -> CommandError {
    move |source| CommandError::File { operation: "read", path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::ffi::OsStr;
    use std::fs;
    use std::os::unix::ffi::OsStrExt;

    fn list_names(names: &[&str], stated: Option<Format>) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        for name in names {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "a").unwrap();
        }

        let files = list(&[directory.path()], ListOptions { format: stated, ..ListOptions::default() }).unwrap().files;
        files.iter().map(|file| file.path.strip_prefix(&directory).unwrap().display().to_string()).collect()
    }

    #[test]
    fn parts_are_in_numeric_order_without_bookkeeping_files() {
        let names = ["p-10.csv", "p-2.csv", "_SUCCESS", "_temporary/p-3.csv", ".p-2.csv", "README.md"];
        assert_eq!(list_names(&names, None), ["p-2.csv", "p-10.csv"]);
    }

    #[test]
    fn most_common_format_is_selected_unless_one_is_stated() {
        let names = ["_index.md", "a/b.txt", "c.csv", "node_modules/d.md"];
        assert_eq!(list_names(&names, None), ["_index.md", "a/b.txt"]);
        assert_eq!(list_names(&names, Some(Format::Csv)), ["c.csv"]);
        assert_eq!(list_names(&["README.md", "c.csv"], None), ["c.csv"]);
    }

    #[test]
    fn documents_are_not_taken_from_outside_the_directory() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("ada");
        fs::create_dir(&directory).unwrap();
        fs::write(parent.path().join("secret.md"), "a").unwrap();
        fs::write(directory.join("own.md"), "a").unwrap();
        for (target, link) in
            [("../secret.md", "a.md"), ("..", "up"), (".", "loop"), ("gone", "b.md"), ("own.md", "c.md")]
        {
            std::os::unix::fs::symlink(target, directory.join(link)).unwrap();
        }

        let files =
            list(&[&directory], ListOptions { source_name: Some("ada"), ..ListOptions::default() }).unwrap().files;
        assert_eq!(files.iter().map(|file| &*file.name).collect::<Vec<_>>(), ["ada/c.md", "ada/own.md"]);
    }

    #[test]
    fn ambiguous_document_names_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("a.md"), "a").unwrap();
        assert!(
            list(&[directory.path()], ListOptions { source_name: Some("w/sub"), ..ListOptions::default() }).is_err()
        );

        fs::write(directory.path().join(OsStr::from_bytes(b"M\xfcller.md")), "a").unwrap();
        assert!(list(&[directory.path()], ListOptions::default()).is_err());
    }

    #[test]
    fn spellings_of_a_directory_have_the_same_name() {
        for path in ["docs/en", "./docs/en/", "docs//en/."] {
            assert_eq!(display_name(Path::new(path)).unwrap(), "docs/en");
        }
    }
}
