//! Cron schedules, for rebalancing and for HNSW index rebuilds.

use crate::types::limits;
use cronexpr::{Crontab, FallbackTimezoneOption, MakeTimestamp, ParseOptions};

/// A five-field cron schedule in UTC.
#[derive(Debug, Clone)]
pub struct CronSchedule(Crontab);

/// An error from parsing a cron schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("a cron schedule may be {} bytes at most", limits::MAX_SCHEDULE_BYTES)]
    TooLong,
    #[error("a cron schedule needs five fields, {given} given: minute, hour, day of month, month, day of week (UTC)")]
    FieldCount { given: usize },
    #[error("invalid cron schedule: {reason}")]
    InvalidField { reason: String },
}

impl CronSchedule {
    /// Parses a five-field cron expression.
    ///
    /// # Errors
    ///
    /// Fails if `text` is too long, does not have exactly five fields, or has an invalid field.
    pub fn parse(text: &str) -> Result<Self, ScheduleError> {
        if text.len() > limits::MAX_SCHEDULE_BYTES {
            return Err(ScheduleError::TooLong);
        }

        let fields: Vec<&str> = text.split_whitespace().collect();
        // `cronexpr` would accept a sixth field as a time zone, but schedules are always in UTC.
        if fields.len() != 5 {
            return Err(ScheduleError::FieldCount { given: fields.len() });
        }

        let mut options = ParseOptions::default();
        options.fallback_timezone_option = FallbackTimezoneOption::UTC;
        let parsed = cronexpr::parse_crontab_with(&fields.join(" "), options);

        // `cronexpr` marks the error's position in a multi-line message. The last line has the
        // reason.
        let extract_reason = |text: String| text.lines().last().unwrap_or_default().trim_matches([' ', '^']).to_owned();
        parsed.map(Self).map_err(|error| ScheduleError::InvalidField { reason: extract_reason(error.to_string()) })
    }

    /// Returns the first scheduled time after `after_s`, or `None` if there is none within 4 years.
    /// Both times are Unix timestamps in seconds.
    pub fn next_after(&self, after_s: i64) -> Option<i64> {
        let next = self.0.find_next(MakeTimestamp::from_second(after_s).ok()?).ok()?;
        Some(next.timestamp().as_second())
    }
}
