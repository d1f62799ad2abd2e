//! `atoll list`: prints a page of entries.

use crate::commands::CollectionSelector;
use crate::commands::data::scope::ScopeSelector;
use crate::commands::data::search::parse_filter;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_entry_count, format_table, or_dash, print_stderr, to_single_line};
use atoll_client::Client;
use atoll_proto::api::entry::{Entry, EntryPage};
use atoll_proto::api::filter::Filter;
use atoll_proto::types::limits;
use serde_json::json;

const HEADER: [&str; 4] = ["NAMESPACE", "KEY", "UPDATED (UTC)", "VALUE"];
/// The space between 2 columns of a table.
const COLUMN_GAP: usize = 2;
const MIN_VALUE_WIDTH: usize = 20;

const AFTER_HELP: &str = "\
--json also prints the metadata and tags. To print all entries, use `atoll export`.

Examples:
  atoll list -n noun.animal --limit 5
  atoll list -c notes --order updated_at:desc
  atoll list --prefix verb. --filter '{\"must\":[{\"field\":\"value\",\"contains\":\"tail\"}]}'";

/// Arguments of `atoll list`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    #[command(flatten)]
    scope: ScopeSelector,
    /// List only the entries that match this filter. `atoll help search` describes the syntax.
    #[arg(long, value_name = "JSON", value_parser = parse_filter)]
    filter: Option<Filter>,
    /// key, created_at, updated_at or a path such as metadata.at, followed by :asc or :desc.
    #[arg(long, value_name = "ORDER", default_value = "key:asc")]
    order: String,
    /// Maximum number of entries to print, 1 to 1000.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_PAGE_ENTRIES))
    )]
    limit: u32,
    /// Continue after the page that printed this cursor. Keep the other options unchanged.
    #[arg(long, value_name = "CURSOR", allow_hyphen_values = true)]
    cursor: Option<String>,
}

impl ListArgs {
    /// Prints the page, and the cursor of the next one.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let body = json!({"filter": self.filter, "order": self.order, "limit": self.limit, "cursor": self.cursor});
        let response = self.scope.post(client, &self.collection.collection, "/entries/list", body).await?;
        if output.json {
            return output.print_line(response.text().trim_end());
        }

        let EntryPage { entries, next_cursor } = response.json()?;
        if !entries.is_empty() {
            output.print_line(format_entries(&entries, output.width))?;
        }

        let more = next_cursor.map(|cursor| format!("; for more, add --cursor {cursor}")).unwrap_or_default();
        print_stderr(format_args!("{}{more}", format_entry_count(entries.len() as u64)));
        Ok(())
    }
}

/// Formats a table whose values are truncated to fit `width` columns, unless that is `None`.
fn format_entries(entries: &[Entry], width: Option<usize>) -> String {
    let leading_cells = |entry: &Entry| {
        let to_seconds = entry.updated_at.split(['.', 'Z']).next().unwrap_or_default();
        vec![entry.namespace.clone(), to_single_line(&entry.key, None), to_seconds.replace('T', " ")]
    };
    let mut rows: Vec<Vec<String>> = entries.iter().map(leading_cells).collect();

    let mut leading_width = 0;
    for (column, title) in HEADER[..HEADER.len() - 1].iter().enumerate() {
        let widths = rows.iter().map(|row| row[column].chars().count());
        leading_width += widths.fold(title.len(), usize::max) + COLUMN_GAP;
    }

    let value_width = width.map(|width| width.saturating_sub(leading_width).max(MIN_VALUE_WIDTH));
    for (row, entry) in rows.iter_mut().zip(entries) {
        row.push(to_single_line(&or_dash(entry.value.as_deref()), value_width));
    }

    format_table(&HEADER, rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn table_fits_the_terminal_and_has_no_control_characters() {
        let entry = json!({"namespace": "ada", "key": "k\u{1b}1", "value": "tea\nat four, every day of the week",
                           "version": 1, "etag": "1-a", "created_at": "", "updated_at": "2026-01-02T03:04:05.678Z"});
        assert_eq!(
            format_entries(&[serde_json::from_value(entry).unwrap()], Some(60)),
            "NAMESPACE  KEY  UPDATED (UTC)        VALUE\nada        k 1  2026-01-02 03:04:05  tea at four, every day…"
        );
    }
}
