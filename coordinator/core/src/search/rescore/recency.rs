//! Lowers the scores of older hits with an exponential decay.
//!
//! Ages are measured from the newest hit instead of the current time. The order of two hits would
//! otherwise change as time passes, and so between the requests for consecutive pages.

use crate::filter::parse_member_path;
use atoll_proto::api::problem::FieldError;
use atoll_proto::api::search::{Hit, Recency};
use atoll_proto::types::json::PlainJson;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde_json::Value;

/// With a weight of 1, all old hits would score 0, and so have no stable order.
const MAX_WEIGHT: f64 = 1.0 - 1e-9;
/// A time that is further ahead of the coordinator's clock is in the future, and is not the origin of ages.
const MAX_CLOCK_SKEW_SECONDS: f64 = 60.0;
/// A larger Unix time is in milliseconds. It is the year 5138 in seconds, and 1973 in milliseconds.
const MAX_UNIX_SECONDS: f64 = 1e11;

/// A validated `recency`.
#[derive(Debug, Clone, PartialEq)]
pub struct RecencyDecay {
    field: TimeSource,
    half_life_seconds: f64,
    weight: f64,
}

#[derive(Debug, Clone, PartialEq)]
enum TimeSource {
    Created,
    Updated,
    /// The metadata member at this path of names.
    Metadata(Vec<String>),
}

impl RecencyDecay {
    /// Validates a request's `recency`.
    ///
    /// # Errors
    ///
    /// Returns the first invalid member.
    pub fn new(recency: &Recency) -> Result<Self, FieldError> {
        let invalid = |member: &str, detail: &str| FieldError {
            pointer: format!("/recency/{member}"),
            detail: detail.to_owned(),
        };

        let field = match recency.field.as_str() {
            "created_at" => TimeSource::Created,
            "updated_at" => TimeSource::Updated,
            path if path.starts_with("metadata.") => {
                TimeSource::Metadata(parse_member_path(path).map_err(|detail| invalid("field", &detail))?)
            }
            _ => return Err(invalid("field", "field must be created_at, updated_at or a path such as metadata.date")),
        };

        if recency.half_life_seconds <= 0.0 {
            return Err(invalid("half_life_seconds", "half_life_seconds must be greater than 0"));
        }
        if !(0.0..=1.0).contains(&recency.weight) {
            return Err(invalid("weight", "weight must be 0 to 1"));
        }

        Ok(Self { field, half_life_seconds: recency.half_life_seconds, weight: recency.weight.min(MAX_WEIGHT) })
    }

    /// Returns true if [`Self::freshness`] reads the hits' metadata.
    pub fn reads_metadata(&self) -> bool {
        matches!(self.field, TimeSource::Metadata(_))
    }

    /// Returns each hit's freshness. It is 1 for the newest hit and for those in the future, halves with
    /// each half-life of age, and is 0 for a hit without a time.
    pub fn freshness<'a>(&self, hits: impl Iterator<Item = &'a Hit>, now: Timestamp) -> Vec<f64> {
        let times: Vec<Option<f64>> = hits.map(|hit| self.unix_seconds(hit)).collect();
        self.decay(&times, to_seconds(now))
    }

    /// Returns `score` less a share of its magnitude. The share is the weight if `freshness` is 0, and
    /// nothing if it is 1.
    pub fn apply(&self, score: f64, freshness: f64) -> f64 {
        debug_assert!((0.0..=1.0).contains(&freshness), "freshness is a fraction");

        let loss = self.weight * (1.0 - freshness);
        if score >= 0.0 { score * (1.0 - loss) } else { score * (1.0 + loss) }
    }

    fn decay(&self, times: &[Option<f64>], now_seconds: f64) -> Vec<f64> {
        let past = times.iter().flatten().copied().filter(|time| *time <= now_seconds + MAX_CLOCK_SKEW_SECONDS);
        let newest = past.reduce(f64::max).unwrap_or(now_seconds);
        let freshness = |time: f64| 0.5_f64.powf((newest - time).max(0.0) / self.half_life_seconds);

        times.iter().map(|time| time.map_or(0.0, freshness)).collect()
    }

    fn unix_seconds(&self, hit: &Hit) -> Option<f64> {
        match &self.field {
            TimeSource::Created => parse_time(&hit.created_at),
            TimeSource::Updated => parse_time(&hit.updated_at),
            TimeSource::Metadata(path) => {
                let PlainJson(metadata) =
                    serde_json::from_str::<PlainJson<Value>>(hit.metadata.as_ref()?.as_str()).ok()?;
                json_time(path.iter().try_fold(&metadata, |parent, name| parent.get(name))?)
            }
        }
    }
}

/// Converts a time in metadata to seconds since the Unix epoch.
fn json_time(value: &Value) -> Option<f64> {
    if let Some(text) = value.as_str() {
        return parse_time(text);
    }

    let number = value.as_f64()?;
    Some(if number > MAX_UNIX_SECONDS { number / 1_000.0 } else { number })
}

/// Parses an ISO 8601 time or date. Without an offset, it is in UTC.
fn parse_time(text: &str) -> Option<f64> {
    let in_utc = || Offset::UTC.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    text.parse::<Timestamp>().ok().or_else(in_utc).map(to_seconds)
}

fn to_seconds(time: Timestamp) -> f64 {
    time.as_duration().as_secs_f64()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn decay(weight: f64) -> RecencyDecay {
        RecencyDecay::new(&Recency { half_life_seconds: 10.0, weight, ..Recency::default() }).unwrap()
    }

    #[test]
    fn age_counts_from_the_newest_time_that_is_not_in_the_future() {
        let times = [Some(100.0), Some(90.0), Some(80.0), None, Some(1e9)];

        for now_seconds in [99.0, 5_000.0] {
            assert_eq!(decay(0.5).decay(&times, now_seconds), [1.0, 0.5, 0.25, 0.0, 1.0]);
        }
    }

    #[test]
    fn age_lowers_positive_and_negative_scores_and_keeps_their_order() {
        assert_eq!([1.0, 0.5, 0.0].map(|freshness| decay(0.5).apply(8.0, freshness)), [8.0, 6.0, 4.0]);
        assert_eq!(decay(0.5).apply(-8.0, 0.0), -12.0);
        assert!(decay(1.0).apply(0.9, 0.0) > decay(1.0).apply(0.8, 0.0));
    }

    #[test]
    fn common_forms_of_times_are_read() {
        let same =
            json!(["2026-01-02T01:00:00+01:00", "2026-01-02 00:00:00", "2026-01-02", 1_767_312_000, 1.767312e12]);
        for value in same.as_array().unwrap() {
            assert_eq!(json_time(value), Some(1_767_312_000.0), "{value}");
        }

        for value in [json!("yesterday"), json!(null), json!([1])] {
            assert_eq!(json_time(&value), None, "{value}");
        }
    }
}
