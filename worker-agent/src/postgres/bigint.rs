//! Saturating conversions between `u64` and PostgreSQL's signed `bigint`.

/// Converts a value to `bigint`. A value that is too large becomes `i64::MAX`.
pub(crate) fn to_bigint(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Converts a `bigint`. A negative value becomes 0.
pub(crate) fn from_bigint(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
