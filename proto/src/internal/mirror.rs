//! The SQL that agents and coordinators share for the new tables of a re-embedding job. See ADR 0038.

/// The `embedding_digest` of a row whose text is not embedded yet. Real digests are negative.
pub const PENDING_DIGEST: i64 = 0;
/// The `embedding_digest` of a row that had a vector and has no text, or whose text was rejected.
pub const MISSING_DIGEST: i64 = 1;
/// A coordinator's transaction sets this to `true` to write to a new table before the old one is dropped.
pub const JOB_SETTING: &str = "atoll.is_reembedding";
