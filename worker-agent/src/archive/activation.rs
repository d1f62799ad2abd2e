//! Starts archiving on a server that has become its group's active primary.
//!
//! `archive_command` is set in a file outside the data directory, so that no base backup or
//! `pg_rewind` copies it. The file is written here, and removed whenever the server is configured as
//! a standby. A candidate that is promoted but not activated therefore archives nothing.

use super::wal::{ArchiveQueue, history_file_name, inherited_segments};
use super::{ArchiveError, Archiver, STATEMENT_TIMEOUT, gap, sql};
use crate::postgres::applied_version::wait_for_standbys;
use crate::postgres::session::PgSession;
use crate::postgres::wal_segment::WalSegment;
use crate::server::data_files::file_error;
use crate::server::pgbackrest::shell_word;
use crate::server::settings::conf::quote_conf_value;
use atoll_common::fs::write_atomically_with;
use atoll_proto::internal::archive::Stanza;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time that PostgreSQL gets to apply the new `archive_command`.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes PostgreSQL archive to `stanza`, and returns its timeline. Every step can be repeated after
/// a failure or a cancellation.
pub(super) async fn activate(archiver: &Archiver, stanza: &Stanza) -> Result<u32, ArchiveError> {
    let session = archiver.worker.connect_options().connect(STATEMENT_TIMEOUT).await?;
    let timeline = sql::current_timeline(&session).await?;
    let command = archive_command(archiver, stanza);

    // Heartbeats normally complete the segments first. `archive_timeout` covers an agent that is down.
    let settings = format!(
        "# Written by atoll-agent on the active primary; changes here are lost.\n\
         archive_command = {}\n\
         archive_timeout = {}s\n",
        quote_conf_value(&command),
        2 * archiver.section.timeout().as_secs()
    );
    let path = archiver.layout.archive_settings_file();
    let written = std::fs::read_to_string(&path).ok();
    if written.as_ref() != Some(&settings) {
        join_archive(archiver, &session, stanza, timeline).await?;
        // An earlier primary may have left a gap, or archiving may have been off.
        gap::mark(archiver)?;
        if archiver.worker.is_passive() {
            return Err(ArchiveError::NotPrimary);
        }

        let set_owner = |path: &Path| archiver.account.as_ref().map_or(Ok(()), |account| account.chown(path));
        write_atomically_with(&path, settings.as_bytes(), 0o600, set_owner).map_err(file_error(&path))?;
    }

    sql::reload(&session).await?;
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    while let Some(name) = sql::overridden_setting(&session, &command).await? {
        if Instant::now() >= deadline {
            gap::mark(archiver)?;
            return Err(ArchiveError::Overridden { name });
        }
        tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
    }

    gap::require_backup(archiver);
    Ok(timeline)
}

/// Returns the `archive_command`. It copies pgBackRest's error to a file that the agent reports.
pub(super) fn archive_command(archiver: &Archiver, stanza: &Stanza) -> String {
    let push = archiver.pgbackrest.shell_prefix(stanza);
    let error_file = shell_word(&archiver.layout.archive_error_file().to_string_lossy());
    format!("error=$({push} archive-push %p 2>&1) || {{ echo \"$error\" | tee {error_file} >&2; exit 1; }}")
}

/// Creates the stanza, checks that the server's timeline can continue the archive, and archives the
/// WAL that the server inherited from earlier primaries.
async fn join_archive(
    archiver: &Archiver,
    session: &PgSession,
    stanza: &Stanza,
    timeline: u32,
) -> Result<(), ArchiveError> {
    let is_new_timeline = ArchiveQueue::read(archiver.layout.data_dir())?.contains(&history_file_name(timeline));
    // Until a write quorum has the timeline, the next candidate could choose the same ID.
    if is_new_timeline && !wait_for_standbys(&archiver.worker.connect_options(), session).await? {
        return Err(ArchiveError::TimelineNotReplicated);
    }

    archiver.create_stanza(stanza).await?;
    let newest_segment = archiver.read_repository(stanza).await?.newest_segment;
    let archived = newest_segment.as_deref().and_then(WalSegment::parse);
    // Only `atoll group accept-loss` can cause this.
    if is_new_timeline && archived.is_some_and(|archived| archived.timeline >= timeline) {
        return Err(ArchiveError::TimelineTaken { timeline });
    }

    // An empty archive has no base backup that could use earlier WAL.
    if let Some(archived) = archived.filter(|archived| archived.timeline < timeline) {
        push_inherited_segments(archiver, stanza, timeline, archived).await?;
    }

    // PostgreSQL archives the history file of a new timeline itself.
    let last_timeline = if is_new_timeline { timeline - 1 } else { timeline };
    for timeline in 2..=last_timeline {
        push_if_exists(archiver, stanza, &history_file_name(timeline)).await?;
    }

    Ok(())
}

/// Archives the segments that the server streamed as a standby and that follow `archived`.
/// PostgreSQL assumes that the previous primary has archived them.
///
/// Every primary archives in order, so the archive lacks nothing before its newest segment.
async fn push_inherited_segments(
    archiver: &Archiver,
    stanza: &Stanza,
    timeline: u32,
    archived: WalSegment,
) -> Result<(), ArchiveError> {
    debug_assert!(archived.timeline < timeline, "only WAL of earlier timelines is inherited");

    let path = archiver.layout.data_dir().join("pg_wal").join(history_file_name(timeline));
    let history = std::fs::read_to_string(&path).map_err(file_error(&path))?;

    let mut missing = Vec::new();
    for segment in inherited_segments(&history, archived) {
        if !push_if_exists(archiver, stanza, &segment.to_string()).await? {
            missing.push(segment);
        }
    }

    if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
        tracing::warn!(
            %first,
            %last,
            "the previous primary did not archive WAL that this server no longer has: the time from the first \
             missing segment to the end of the next base backup cannot be restored"
        );
    }

    Ok(())
}

/// Archives a file in `pg_wal`. Returns false if there is no such file.
async fn push_if_exists(archiver: &Archiver, stanza: &Stanza, name: &str) -> Result<bool, ArchiveError> {
    let path = archiver.layout.data_dir().join("pg_wal").join(name);
    if !path.exists() {
        return Ok(false);
    }

    let path = path.to_string_lossy();
    archiver.pgbackrest.run_with_timeout(Some(stanza), &["archive-push", "--no-archive-async", &path]).await?;
    Ok(true)
}
