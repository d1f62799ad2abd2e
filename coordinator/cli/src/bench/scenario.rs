//! Benchmark scenarios and the search settings that they are measured with.

use atoll_proto::api::search::SearchProfile;
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt;

/// A workload. Scenarios run in this order: upserts leave dead rows behind, so they are last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Scenario {
    /// Search the query's namespace.
    One,
    /// Search the query's namespace and four others.
    Five,
    /// Search the namespaces that match the query's namespace up to its first `:` or `.`.
    Prefix,
    /// Search all namespaces.
    All,
    /// `one` with the filter.
    OneFiltered,
    /// `five` with the filter.
    FiveFiltered,
    /// `prefix` with the filter.
    PrefixFiltered,
    /// `all` with the filter.
    AllFiltered,
    /// Write single entries with a vector, a value and metadata.
    Upsert,
}

impl Scenario {
    /// Returns whether the scenario's searches apply `--filter`.
    pub(super) fn is_filtered(self) -> bool {
        match self {
            Self::OneFiltered | Self::FiveFiltered | Self::PrefixFiltered | Self::AllFiltered => true,
            Self::One | Self::Five | Self::Prefix | Self::All | Self::Upsert => false,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = clap::ValueEnum::to_possible_value(self).ok_or(fmt::Error)?;
        formatter.write_str(value.get_name())
    }
}

/// The request field that selects Atoll's search mode, or its trade-off between recall and speed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum SearchSetting {
    Profile(SearchProfile),
    TargetRecall(f64),
    Ef(u32),
    Exact,
    Keyword,
    Hybrid,
}

impl SearchSetting {
    /// Adds the setting to the body of a vector search. `text` is the query of the other modes.
    pub(super) fn apply(self, body: &mut Value, text: &str) {
        match self {
            Self::Profile(profile) => body["profile"] = json!(profile),
            Self::TargetRecall(recall) => body["target_recall"] = json!(recall),
            Self::Ef(ef) => body["ef"] = json!(ef),
            Self::Exact => body["exact"] = json!(true),
            Self::Keyword => {
                (body["mode"], body["text"], body["vector"]) = (json!("keyword"), json!(text), Value::Null)
            }
            Self::Hybrid => (body["mode"], body["text"]) = (json!("hybrid"), json!(text)),
        }
    }
}

impl fmt::Display for SearchSetting {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Profile(profile) => formatter.write_str(profile.as_str()),
            Self::TargetRecall(recall) => write!(formatter, "target {recall}"),
            Self::Ef(ef) => write!(formatter, "ef {ef}"),
            Self::Exact => formatter.write_str("exact"),
            Self::Keyword => formatter.write_str("keyword"),
            Self::Hybrid => formatter.write_str("hybrid"),
        }
    }
}
