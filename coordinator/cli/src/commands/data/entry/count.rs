//! `atoll count`: counts entries, in total or by the values of a field.

use crate::commands::CollectionSelector;
use crate::commands::data::scope::ScopeSelector;
use crate::commands::data::search::parse_filter;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_entry_count, format_table, print_stderr, to_single_line};
use atoll_client::Client;
use atoll_proto::api::entry::CountResponse;
use atoll_proto::api::filter::Filter;
use serde_json::json;

const DEFAULT_GROUPS: u32 = 20;

const AFTER_HELP: &str = "\
Examples:
  atoll count
  atoll count -n noun.animal --filter '{\"must\":[{\"field\":\"value\",\"contains\":\"dog\"}]}'
  atoll count --group-by metadata.pos
  atoll count --group-by namespace --limit 5";

/// Arguments of `atoll count`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct CountArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    #[command(flatten)]
    scope: ScopeSelector,
    /// Count only the entries that match this filter. `atoll help search` describes the syntax.
    #[arg(long, value_name = "JSON", value_parser = parse_filter)]
    filter: Option<Filter>,
    /// Count the entries for each value of `namespace`, `tags` or a path such as `metadata.lang`.
    #[arg(long, value_name = "FIELD")]
    group_by: Option<String>,
    /// With --group-by: print the N most frequent values, 1 to 1000.
    #[arg(
        long,
        value_name = "N",
        requires = "group_by",
        default_value_t = DEFAULT_GROUPS,
        value_parser = clap::value_parser!(u32).range(1..=1_000)
    )]
    limit: u32,
}

impl CountArgs {
    /// Prints the count, or a table of the groups.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let mut body = json!({"filter": self.filter});
        if let Some(field) = &self.group_by {
            body["group_by"] = json!(field);
            body["limit"] = json!(self.limit);
        }

        let response = self.scope.post(client, &self.collection.collection, "/entries/count", body).await?;
        if output.json {
            return output.print_line(response.text().trim_end());
        }

        let CountResponse { count, groups } = response.json()?;
        let Some(groups) = groups else { return output.print_line(count) };

        let rows = groups.iter().map(|group| {
            let value = group.value.as_str().map_or_else(|| group.value.to_string(), str::to_owned);
            [to_single_line(&value, None), group.count.to_string()]
        });
        output.print_line(format_table(&["VALUE", "ENTRIES>"], rows))?;

        let more = if groups.len() == self.limit as usize { "; raise --limit to see any further values" } else { "" };
        print_stderr(format_args!("{} in total{more}", format_entry_count(count)));
        Ok(())
    }
}
