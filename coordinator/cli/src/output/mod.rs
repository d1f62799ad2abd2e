//! Prints command results as text and tables, or as the API's raw JSON with `--json`.
//!
//! Results go to standard output. Progress, notes and errors go to standard error.

pub(crate) mod error;
pub(crate) mod eta;
pub(crate) mod explain;
mod pg_plan;

use atoll_client::Response;
use comfy_table::{CellAlignment, Table, presets};
use error::CommandError;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

/// The output format and the terminal's capabilities.
#[derive(Debug, Clone)]
pub(crate) struct CliOutput {
    /// Whether to print API responses as raw JSON.
    pub(crate) json: bool,
    /// The terminal width in columns, or `None` if standard output is not a terminal or its width
    /// is unknown.
    pub(crate) width: Option<usize>,
    use_color: bool,
}

impl CliOutput {
    /// Detects the terminal width from standard output, and color support from standard error and
    /// `NO_COLOR`.
    pub(crate) fn detect(json: bool) -> Self {
        let stdout = io::stdout();
        let width = if stdout.is_terminal() {
            rustix::termios::tcgetwinsize(&stdout).ok().map(|size| usize::from(size.ws_col)).filter(|width| *width > 0)
        } else {
            None
        };

        let use_color = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Self { json, width, use_color }
    }

    /// Prints a line to standard output. A broken pipe (`… | head`) is ignored, so the command
    /// still finishes its work and exits with its normal status.
    pub(crate) fn print_line(&self, text: impl Display) -> Result<(), CommandError> {
        match self.print_line_strict(text) {
            Err(error) if error.is_broken_pipe() => Ok(()),
            result => result,
        }
    }

    /// Prints a line to standard output, and fails on a broken pipe. For commands that should stop
    /// when their output is no longer read.
    pub(crate) fn print_line_strict(&self, text: impl Display) -> Result<(), CommandError> {
        let mut stdout = io::stdout().lock();
        writeln!(stdout, "{text}").and_then(|()| stdout.flush()).map_err(CommandError::Output)
    }

    /// Prints text that contains user data. On a terminal, control characters other than newlines
    /// and tabs are replaced with spaces to prevent escape sequence injection.
    pub(crate) fn print_untrusted(&self, text: &str) -> Result<(), CommandError> {
        if io::stdout().is_terminal() { self.print_line(replace_control_chars(text)) } else { self.print_line(text) }
    }

    /// Prints the raw response body with `--json`. Otherwise parses the body and prints the result
    /// of `format`.
    pub(crate) fn print_response<T: DeserializeOwned, D: Display>(
        &self,
        response: &Response,
        format: impl FnOnce(T) -> D,
    ) -> Result<(), CommandError> {
        if self.json {
            return self.print_line(response.text().trim_end());
        }
        self.print_line(format(response.json()?))
    }

    /// Colors `text` red if standard error supports color.
    pub(crate) fn red(&self, text: &str) -> String {
        if self.use_color { format!("\u{1b}[31;1m{text}\u{1b}[0m") } else { text.to_owned() }
    }
}

/// Prints a line to standard error and ignores failures. `eprintln!` would panic if the terminal is
/// gone, which would abort the work in progress.
pub(crate) fn print_stderr(text: impl Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Formats a borderless table with 2 spaces between columns. A `>` at the end of a title
/// right-aligns its column.
pub(crate) fn format_table<R>(header: &[&str], rows: R) -> String
where
    R: IntoIterator,
    R::Item: IntoIterator<Item = String>,
{
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header.iter().map(|title| title.trim_end_matches('>')).collect::<Vec<_>>());
    for row in rows {
        let cells: Vec<String> = row.into_iter().collect();
        debug_assert_eq!(cells.len(), header.len(), "a row has one cell per title");
        table.add_row(cells);
    }

    for (column, title) in table.column_iter_mut().zip(header) {
        column.set_padding((0, 2));
        if title.ends_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }

    table.trim_fmt()
}

/// Replaces control characters other than newlines and tabs with spaces.
fn replace_control_chars(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && !matches!(c, '\n' | '\t') { ' ' } else { c }).collect()
}

/// Replaces all control characters with spaces, and truncates the text with an ellipsis if it
/// exceeds `width` characters.
pub(crate) fn to_single_line(text: &str, width: Option<usize>) -> String {
    let flat: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    let Some(width) = width else {
        return flat;
    };
    if flat.chars().count() <= width {
        return flat;
    }

    let mut truncated: String = flat.chars().take(width.saturating_sub(1)).collect();
    truncated.truncate(truncated.trim_end().len());
    truncated.push('…');
    truncated
}

/// Quotes `text` for a command that the user may copy into a shell, unless that is unnecessary.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "_-.:/@".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Formats a size in binary units, such as `1.5 KiB`.
pub(crate) fn format_bytes(size: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut amount = size as f64;
    let mut unit = 0;
    while amount >= 1024.0 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }

    if unit == 0 { format!("{size} B") } else { format!("{amount:.1} {}", UNITS[unit]) }
}

/// Formats a count with its noun: `1 worker`, `3 workers`.
pub(crate) fn pluralize(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// Formats a number of entries: `1 entry`, `3 entries`.
pub(crate) fn format_entry_count(number: u64) -> String {
    if number == 1 { "1 entry".to_owned() } else { format!("{number} entries") }
}

pub(crate) fn yes_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.to_owned()
}

/// Formats a value, or `-` for `None`.
pub(crate) fn or_dash(value: Option<impl Display>) -> String {
    match value {
        Some(value) => value.to_string(),
        None => "-".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_aligned_columns_and_no_border() {
        let rows = [["w1".to_owned(), "7".to_owned()], ["worker-12".to_owned(), "12345".to_owned()]];
        assert_eq!(format_table(&["NAME", "ROWS>"], rows), "NAME        ROWS\nw1             7\nworker-12  12345");
    }

    #[test]
    fn long_text_is_truncated_to_width() {
        assert_eq!(to_single_line("short", Some(5)), "short");
        assert_eq!(to_single_line("a longer text", Some(8)), "a longe…");
        assert_eq!(to_single_line("a longer text", Some(3)), "a…");
        assert_eq!(to_single_line("two\nlines", None), "two lines");
        assert_eq!(to_single_line("größer als", Some(7)), "größer…");
    }

    #[test]
    fn control_characters_are_replaced_with_spaces() {
        assert_eq!(replace_control_chars("a\tb\n\u{1b}[31mred\u{9b}2J\u{7}größer\r"), "a\tb\n [31mred 2J größer ");
    }

    #[test]
    fn sizes_and_counts_are_human_readable() {
        assert_eq!(format_bytes(1023), "1023 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(u64::MAX), "16777216.0 TiB");
        assert_eq!(pluralize(1_u32, "shard"), "1 shard");
        assert_eq!(pluralize(0_u32, "shard"), "0 shards");
    }
}
