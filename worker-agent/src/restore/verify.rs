//! Verifies the repository's files, without restoring them.
//!
//! `pgbackrest verify` checks the checksums. It exits with 0 whatever it finds, and reports
//! `status: ok` despite a missing manifest or WAL segment. This module therefore reads its report,
//! and finds missing WAL in the same way as a restore.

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
    let report = pgbackrest.run(Some(stanza), &["verify", "--output=text", "--verbose"]).await?;
    if !is_valid(&report) {
        return Ok(Some(format!("pgBackRest found invalid or missing files:\n{}", report.trim_end())));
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

fn is_valid(report: &str) -> bool {
    report.lines().any(|line| line == "status: ok") && !report.contains("status: manifest missing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_valid_only_with_an_ok_status_and_all_manifests() {
        let report = |stanza, backup| format!("stanza: s\nstatus: {stanza}\n  backup: 1F, status: {backup}, total");
        assert!(is_valid(&report("ok", "valid")) && is_valid(&report("ok", "in-progress")));
        assert!(!is_valid(&report("error", "invalid")) && !is_valid(&report("ok", "manifest missing")));
        assert!(!is_valid(""));
    }
}
