//! Reads PostgreSQL's count of pages with invalid checksums.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::internal::server_issue::IssueKind;
use jiff::Timestamp;

/// Returns an issue if a page of the worker's database or of a shared catalog has failed its checksum.
/// A crash and `pg_stat_reset()` reset the count.
pub async fn failure_issue(session: &PgSession) -> Result<Option<IssueKind>, PgError> {
    let statement = "select extract(epoch from max(checksum_last_failure))::bigint
                       from pg_stat_database
                      where checksum_failures > 0 and (datname = current_database() or datname is null)";
    let last_unix_s: Option<i64> = session.query_one("count checksum failures", statement, &[]).await?.get(0);

    let last_at = last_unix_s.map(|unix_s| Timestamp::from_second(unix_s).unwrap_or_default().to_string());
    Ok(last_at.map(|last_at| IssueKind::ChecksumFailures { last_at }))
}
