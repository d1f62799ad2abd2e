//! Verifies the repository's files, without restoring them.
//!
//! `pgbackrest verify` checks the checksums, but does not notice a missing WAL segment. This module
//! finds missing WAL in the same way as a restore.

use super::{RestoreError, plan, repository};
use crate::archive::{ArchiveError, with_repository};
use crate::config::AgentConfig;
use crate::server::pgbackrest::PgBackRest;
use atoll_proto::error_chain;
use atoll_proto::internal::archive::Stanza;
use atoll_proto::internal::restore::{RecoveryJob, RecoveryTarget};

/// Reads every file of every Atoll cluster in the repository, and returns the problems.
///
/// # Errors
///
/// Fails if there is no `[archive]` section, or if the repository cannot be listed.
pub async fn verify_repository(config: &AgentConfig) -> Result<Vec<String>, ArchiveError> {
    with_repository(config, async |pgbackrest: &PgBackRest| {
        let listings = pgbackrest.list().await?;
        if listings.is_empty() {
            let path = config.archive.as_ref().map(|section| section.path.clone()).unwrap_or_default();
            return Err(ArchiveError::EmptyRepository { path });
        }

        let mut problems = Vec::new();
        for stanza in listings.iter().map(|listing| &listing.stanza) {
            let problem = find_problem(pgbackrest, stanza).await.unwrap_or_else(|error| Some(error_chain(&error)));
            if let Some(problem) = problem {
                problems.push(format!("group {}: {problem}", stanza.group_name));
            }
        }
        Ok(problems)
    })
    .await
}

async fn find_problem(pgbackrest: &PgBackRest, stanza: &Stanza) -> Result<Option<String>, RestoreError> {
    if let Some(damaged) = pgbackrest.verify(stanza).await? {
        return Ok(Some(damaged.to_string()));
    }

    // `pgbackrest verify` compares each file with the manifest, so a faithful copy of a corrupt page passes.
    let status = pgbackrest.inspect(stanza, None).await?.listing.status;
    if let Some(backup) = status.backups.iter().rfind(|backup| backup.has_corrupt_pages) {
        return Ok(Some(format!("base backup {} has pages with invalid checksums", backup.label)));
    }
    if let Some(label) = status.lost_backups.last() {
        return Ok(Some(format!("base backup {label} lacks files")));
    }

    let mut contents = repository::read(pgbackrest, stanza).await?;
    // The plan starts from the last backup in the list. From the oldest one, it covers all WAL.
    contents.backups.reverse();
    let job = RecoveryJob { attempt: String::new(), stanza: stanza.clone(), target: RecoveryTarget::Latest };
    let plan = plan::plan(&job, &contents)?;
    Ok(plan.has_gap.then(|| format!("WAL segment {} of stanza {stanza} is missing", plan.next_segment)))
}
