//! `atoll events`: prints the cluster's recent events.

use crate::commands::one_of;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, to_single_line};
use atoll_client::{Client, path};
use atoll_proto::api::admin::events::{Event, EventKind, EventList};
use jiff::Timestamp;

const KINDS: &[&str] = &["failover", "worker", "group", "coordinator", "move", "collection", "cluster"];

/// Arguments of `atoll events`.
#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// List only the events of this kind.
    #[arg(long, value_parser = one_of::<EventKind>(KINDS))]
    kind: Option<EventKind>,
    /// Number of the newest events to list.
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..))]
    limit: u16,
}

impl EventsArgs {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let kind = self.kind.map(|kind| kind.to_string());
        let query = path::query(&[("kind", kind), ("limit", Some(self.limit.to_string()))]);

        let response = client.get(&format!("/v1/admin/events{query}")).await?;
        output.print_response(&response, |list: EventList| events_table(&list.events))
    }
}

/// Formats the API's list in reverse, so that the newest event is next to the prompt.
fn events_table(events: &[Event]) -> String {
    let rows = events.iter().rev().map(|event| {
        let time = event.time.parse::<Timestamp>().map_or_else(|_| event.time.clone(), |time| format!("{time:.0}"));
        [time, event.severity.to_string(), event.kind.to_string(), to_single_line(&event.detail, None)]
    });

    format_table(&["TIME", "SEVERITY", "KIND", "EVENT"], rows)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn every_offered_kind_is_sent_as_it_was_typed() {
        for name in KINDS {
            assert_eq!(serde_json::from_value::<EventKind>(json!(name)).unwrap().to_string(), *name);
        }
    }

    #[test]
    fn table_ends_with_the_newest_event() {
        let event = |time, detail| json!({"time": time, "kind": "worker", "severity": "info", "detail": detail});
        let events = json!([event("2027-01-04T10:00:09.25Z", "new"), event("2027-01-04T10:00:01Z", "old")]);

        let table = events_table(&serde_json::from_value::<Vec<Event>>(events).unwrap());
        assert!(table.ends_with("2027-01-04T10:00:09Z  info      worker  new"), "{table}");
    }
}
