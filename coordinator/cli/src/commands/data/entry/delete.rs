//! `atoll delete`: deletes a namespace's entries by key or by a filter.

use crate::commands::CollectionSelector;
use crate::commands::confirm::Confirmation;
use crate::commands::data::search::parse_filter;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_entry_count, print_stderr};
use atoll_client::{Client, path};
use atoll_proto::api::entry::{DeleteResponse, EntryId};
use atoll_proto::api::filter::Filter;
use atoll_proto::types::limits;
use atoll_proto::{EntryKey, Namespace};
use serde_json::json;
use std::collections::BTreeSet;

const AFTER_HELP: &str = "\
A key that does not exist is not an error. To preview a filter, pass it to `atoll list` or `atoll
count`. To delete all entries of a namespace, use `atoll namespace delete`.

Examples:
  atoll delete ada n-1 n-2
  atoll delete ada -c notes --filter '{\"must\":[{\"field\":\"tags\",\"eq\":\"done\"}]}'";

/// Arguments of `atoll delete`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Namespace to delete from.
    namespace: Namespace,
    /// Keys of the entries to delete, at most 1000.
    #[arg(required_unless_present = "filter", num_args = 1..=limits::MAX_BATCH_ENTRIES)]
    keys: Vec<EntryKey>,
    /// Delete all entries that match this filter, after a confirmation. `atoll help search`
    /// describes the syntax.
    #[arg(long, value_name = "JSON", value_parser = parse_filter, conflicts_with = "keys")]
    filter: Option<Filter>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl DeleteArgs {
    /// Deletes the entries, and prints their number.
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let response = match &self.filter {
            Some(filter) => self.delete_matches(filter, client).await?,
            None => self.delete_keys(client).await?,
        };

        if output.json {
            return output.print_line(json!(response));
        }
        output.print_line(format_args!("{} deleted", format_entry_count(response.deleted)))
    }

    async fn delete_matches(&self, filter: &Filter, client: &Client) -> Result<DeleteResponse, CommandError> {
        let collection = &self.collection.collection;
        self.confirmation.prompt_on_terminal(&format!(
            "Permanently delete the matching entries of namespace {} from collection {collection}?",
            self.namespace
        ))?;

        let report_progress = |deleted| print_stderr(format_args!("{deleted} entries deleted so far"));
        Ok(client.delete_by_filter(collection, &self.namespace, filter, report_progress).await?)
    }

    async fn delete_keys(&self, client: &Client) -> Result<DeleteResponse, CommandError> {
        let keys: BTreeSet<&EntryKey> = self.keys.iter().collect();
        let to_id = |key: &EntryKey| EntryId { namespace: self.namespace.clone(), key: key.clone() };
        let ids: Vec<EntryId> = keys.into_iter().map(to_id).collect();

        let request_path = path::collection(&self.collection.collection, "/entries/delete");
        let response: DeleteResponse = client.post(&request_path, &json!({"ids": ids})).await?.json()?;

        let missing = (ids.len() as u64).saturating_sub(response.deleted);
        if missing > 0 {
            print_stderr(format_args!("namespace {} did not have {missing} of the keys", self.namespace));
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;

    #[tokio::test]
    async fn incomplete_delete_resumes_and_adds_up_the_counts() {
        let incomplete = r#"{"code":"delete-incomplete","deleted":5,"resume_after":"a/b"}"#;
        let fake = FakeCoordinator::with_responses(vec![(504, incomplete), (200, r#"{"deleted":2}"#)]).await;
        let args = DeleteArgs {
            collection: CollectionSelector { collection: "c".parse().unwrap() },
            namespace: "n".parse().unwrap(),
            keys: Vec::new(),
            filter: None,
            confirmation: Confirmation { yes: true },
        };

        assert_eq!(args.delete_matches(&Filter::default(), &fake.client()).await.unwrap().deleted, 7);
        assert!(fake.next_request().await.starts_with("POST /v1/collections/c/entries/delete HTTP"));
        assert!(fake.next_request().await.starts_with("POST /v1/collections/c/entries/delete?resume_after=a%2Fb HTTP"));
    }
}
