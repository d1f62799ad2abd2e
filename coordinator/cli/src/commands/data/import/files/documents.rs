//! Splits text and Markdown files into passages, which are small enough to embed.

use super::listing::SourceFile;
use super::{format, open_input};
use crate::commands::data::import::field::to_cell;
use crate::commands::data::import::table::{Cells, Record, Schema, TabularInput};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use text_splitter::{MarkdownSplitter, TextSplitter};

/// A document is split in memory. A larger file is more likely a table than a document.
const MAX_DOCUMENT_BYTES: u64 = 64 * 1024 * 1024;
const MAX_HEADING_CHARS: usize = 200;

/// The metadata of a passage's entry.
#[derive(Serialize, Deserialize)]
pub(crate) struct PassageMetadata {
    /// The document's path.
    pub(crate) source: String,
    /// The passage's number within the document, starting at 0.
    pub(crate) passage: u64,
    /// The line on which the passage starts.
    line: u64,
    /// The heading of the Markdown section in which the passage starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    heading: Option<String>,
}

impl PassageMetadata {
    /// Returns the key of the passage's entry.
    pub(crate) fn key(&self) -> String {
        format!("{}#{}", self.source, self.passage)
    }
}

/// The documents that an import has read so far. Clones share their state.
#[derive(Clone)]
pub(crate) struct DocumentLog {
    arguments: Vec<SourceFile>,
    outcomes: Arc<Mutex<BTreeMap<Arc<str>, DocumentOutcome>>>,
}

#[derive(Clone, Copy)]
pub(crate) enum DocumentOutcome {
    Split { passages: u64 },
    Unreadable,
}

impl DocumentLog {
    pub(super) fn new(arguments: Vec<SourceFile>) -> Self {
        Self { arguments, outcomes: Arc::default() }
    }

    /// Returns the prefixes that the keys of the import's passages have.
    pub(crate) fn key_prefixes(&self) -> Vec<String> {
        let prefix =
            |argument: &SourceFile| format!("{}{}", argument.name, if argument.path.is_dir() { '/' } else { '#' });
        self.arguments.iter().map(prefix).collect()
    }

    /// Returns whether the file of `source` is known to be gone. An import skips some files that
    /// exist, such as hidden ones, and another import may have named them.
    pub(crate) fn is_removed(&self, source: &str) -> bool {
        self.arguments.iter().all(|argument| {
            let Some(rest) = source.strip_prefix(&*argument.name) else { return true };

            let mut path = argument.path.clone().into_os_string();
            path.push(rest);
            matches!(Path::new(&path).try_exists(), Ok(false))
        })
    }

    /// Returns `None` if the import has no such document.
    pub(crate) fn outcome(&self, source: &str) -> Option<DocumentOutcome> {
        self.lock().get(source).copied()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, DocumentOutcome>> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns one row per passage. A document that cannot be read is one rejected row.
pub(super) fn open(files: Vec<SourceFile>, passage_chars: usize, log: DocumentLog) -> TabularInput {
    let records = files.into_iter().flat_map(move |file| {
        let (outcome, records) = match read_text(&file.path) {
            Ok(text) => {
                let records = to_records(&file, &text, passage_chars);
                (DocumentOutcome::Split { passages: records.len() as u64 }, records)
            }
            Err(error) => (DocumentOutcome::Unreadable, vec![Record::malformed(1, error.to_string(), &*file.name)]),
        };

        log.lock().insert(Arc::clone(&file.name), outcome);
        records.into_iter().map(move |record| Ok(Record { file: Some(Arc::clone(&file.name)), ..record }))
    });

    let columns = ["key", "value", "metadata"].map(str::to_owned).to_vec();
    let schema = Schema { columns, has_line_numbers: true, ..Schema::default() };
    TabularInput { schema, rows: None, records: Box::new(records) }
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    open_input(path)?.take(MAX_DOCUMENT_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
        return Err(io::Error::other("the document is larger than 64 MiB; split it, or pass --format for a table"));
    }

    match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n")),
        Ok(_) | Err(_) => Err(io::Error::other("the document is not UTF-8 text; convert it with `iconv`")),
    }
}

fn to_records(file: &SourceFile, text: &str, passage_chars: usize) -> Vec<Record> {
    let is_markdown = format::has_markdown_name(&file.path);
    let headings = if is_markdown { find_headings(text) } else { Vec::new() };

    let mut records = Vec::new();
    let mut line = 1;
    let mut counted_to = 0;
    for (passage, range) in (0..).zip(split(text, is_markdown, passage_chars, &headings)) {
        line += text[counted_to..range.start].matches('\n').count() as u64;
        counted_to = range.start;

        let earlier_headings = headings.partition_point(|heading| heading.range.start <= range.start);
        let heading = headings[..earlier_headings].last().map(|heading| heading.title.clone());
        let metadata = PassageMetadata { source: file.name.to_string(), passage, line, heading };

        let cells = Cells::from([
            ("key".to_owned(), to_cell(&metadata.key())),
            ("value".to_owned(), to_cell(&text[range])),
            ("metadata".to_owned(), to_cell(&metadata)),
        ]);
        records.push(Record::new(line, cells));
    }

    records
}

/// Returns the byte ranges of the passages. The splitter leaves a heading or a few words alone if a
/// long block follows. They are joined to the next passage, despite the limit.
fn split(text: &str, is_markdown: bool, passage_chars: usize, headings: &[Heading]) -> Vec<Range<usize>> {
    let chunks: Vec<(usize, &str)> = if is_markdown {
        MarkdownSplitter::new(passage_chars).chunk_indices(text).collect()
    } else {
        TextSplitter::new(passage_chars).chunk_indices(text).collect()
    };

    let heading_at = |start: usize| {
        headings.binary_search_by_key(&start, |heading| heading.range.start).ok().map(|index| &headings[index])
    };

    let mut passages: Vec<Range<usize>> = Vec::new();
    let mut follows_heading = false;
    for (start, chunk) in chunks {
        let end = start + chunk.len();
        let heading = heading_at(start);
        let is_fragment = |passage: &Range<usize>| is_markdown && passage.len() < passage_chars / 10;

        match passages.last_mut() {
            Some(previous) if follows_heading || (heading.is_none() && is_fragment(previous)) => previous.end = end,
            Some(_) | None => passages.push(start..end),
        }
        follows_heading = heading.is_some_and(|heading| end <= heading.range.end);
    }

    passages
}

struct Heading {
    /// The heading's bytes, including its markup.
    range: Range<usize>,
    title: String,
}

fn find_headings(markdown: &str) -> Vec<Heading> {
    let mut headings = Vec::new();
    let mut title = String::new();

    for (event, range) in Parser::new_ext(markdown, Options::all()).into_offset_iter() {
        if let Event::Start(Tag::Heading { .. }) = event {
            title.clear();
        } else if let Event::End(TagEnd::Heading(_)) = event {
            headings.push(Heading { range, title: title.trim().chars().take(MAX_HEADING_CHARS).collect() });
        } else if let Event::Text(_) | Event::Code(_) = event {
            // The parser's own text has typographic quotes.
            title.push_str(markdown[range].trim_matches('`'));
        }
    }

    headings
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{Value, json};

    fn passages(name: &str, text: &str, passage_chars: usize) -> Vec<Value> {
        let file = SourceFile { path: name.into(), name: name.into(), format: None };
        let records = to_records(&file, text, passage_chars);
        records.iter().map(|record| serde_json::from_str(to_cell(&record.cells).get()).unwrap()).collect()
    }

    #[test]
    fn passage_has_its_source_line_and_heading() {
        let text =
            "# Tea\n\nGreen tea is steamed.\n\n# The `pot`\n\n```\n# not a heading\n```\n\nWarm it with water first.\n";
        let passages = passages("docs/a.md", text, 40);

        let metadata = json!({"source": "docs/a.md", "passage": 0, "line": 1, "heading": "Tea"});
        let value = "# Tea\n\nGreen tea is steamed.";
        assert_eq!(passages[0], json!({"key": "docs/a.md#0", "value": value, "metadata": metadata}));

        let last = &passages.last().unwrap()["metadata"];
        assert_eq!((&last["line"], &last["heading"]), (&json!(11), &json!("The pot")));
    }

    #[test]
    fn skipped_file_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(".hidden.md"), "a").unwrap();

        let argument = SourceFile { path: directory.path().join("."), name: "docs".into(), format: None };
        let log = DocumentLog::new(vec![argument]);
        assert!(!log.is_removed("docs/.hidden.md"));
        assert!(log.is_removed("docs/gone.md"));
    }

    #[test]
    fn heading_is_never_a_passage_of_its_own() {
        let text = format!("# Tea\n\n{}", "Green tea is steamed. ".repeat(10));
        assert!(passages("a.md", &text, 45)[0]["value"].as_str().unwrap().starts_with("# Tea\n\nGreen"));
    }

    #[test]
    fn passages_keep_all_words_within_the_limit() {
        let text = "Grüner Tee wird gedämpft. ".repeat(100);
        let passages = passages("a.txt", &text, 100);
        let values: Vec<&str> = passages.iter().map(|passage| passage["value"].as_str().unwrap()).collect();

        assert!(values.iter().all(|value| value.chars().count() <= 100));
        assert_eq!(values.join(" "), text.trim());
    }
}
