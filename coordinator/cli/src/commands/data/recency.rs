//! The options of `atoll search` that prefer recent entries.

use super::query_text::parse_weight;
use atoll_proto::api::search::Recency;
use std::time::Duration;

/// Each of these options turns on the request's `recency`.
#[derive(Debug, clap::Args)]
pub(super) struct RecencyOptions {
    /// Prefer recent entries among the best 100 hits of each ranking. The other --recency options
    /// imply this one.
    #[arg(long)]
    recency: bool,
    /// The entry's time: created_at, updated_at or a path such as metadata.date (default: updated_at).
    #[arg(long, value_name = "FIELD")]
    recency_field: Option<String>,
    /// The age, relative to the newest hit, at which a hit loses half of the weight, such as 12h
    /// (default: 7d).
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    recency_half_life: Option<Duration>,
    /// The fraction of its score that a very old hit loses, 0 to 1 (default: 0.3).
    #[arg(long, value_name = "WEIGHT", value_parser = parse_weight)]
    recency_weight: Option<f64>,
}

impl RecencyOptions {
    /// Returns the request's `recency`, or `None` if none of the options was given.
    pub(super) fn into_recency(self) -> Option<Recency> {
        let Self { recency, recency_field: field, recency_half_life: half_life, recency_weight: weight } = self;
        if !recency && field.is_none() && half_life.is_none() && weight.is_none() {
            return None;
        }

        let default = Recency::default();
        Some(Recency {
            field: field.unwrap_or(default.field),
            half_life_seconds: half_life.map_or(default.half_life_seconds, |half_life| half_life.as_secs_f64()),
            weight: weight.unwrap_or(default.weight),
        })
    }
}
