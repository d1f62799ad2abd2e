//! Verifies the group's files in the repository after each base backup, and when the server becomes the
//! active primary.
//!
//! A verification can take hours, so it has its own task. A base backup cancels it, because the expiry
//! that follows deletes files.

use super::Archiver;
use super::state::ArchiveState;
use crate::server::pgbackrest::{DamagedFiles, PgBackRestError};
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::archive::ArchiveVerification;
use atoll_proto::error_chain;
use atoll_proto::internal::archive::Stanza;
use std::time::Duration;

const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Each attempt may read most of the repository.
const MAX_RETRY_DELAY: Duration = Duration::from_hours(6);

/// Never returns. Cancelling kills a running verification.
pub(super) async fn run(archiver: &Archiver, stanza: &Stanza) {
    loop {
        wait_for(archiver, ArchiveState::may_start_verification).await;

        tokio::select! {
            biased;
            () = wait_for(archiver, |state| state.backup_running) => {}
            () = Box::pin(verify_with_retries(archiver, stanza)) => {}
        }
    }
}

async fn wait_for(archiver: &Archiver, condition: fn(&ArchiveState) -> bool) {
    let mut states = archiver.state.subscribe();
    drop(states.wait_for(condition).await);
}

/// Returns once pgBackRest has read all files. Each attempt's result replaces the status.
async fn verify_with_retries(archiver: &Archiver, stanza: &Stanza) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut failures = FailureStreak::default();

    loop {
        let result = archiver.pgbackrest.verify(stanza).await;
        let verification = summarize(&result, jiff::Timestamp::now().as_second());

        match &result {
            Ok(None) => tracing::info!("verified the archive"),
            Ok(Some(damaged)) => tracing::warn!(%damaged, "the archive failed its verification: run `atoll doctor`"),
            Err(error) => log_failure!(failures, error_chain(error), "failed to verify the archive; retrying"),
        }

        archiver.state.send_modify(|state| {
            state.verification = Some(verification);
            state.is_verification_due = result.is_err();
        });
        if let Ok(damaged) = result {
            let damage = damaged.as_ref().map(DamagedFiles::to_record).unwrap_or_default();
            archiver.state.send_modify(|state| state.unrecorded_damage = Some(damage));
            archiver.repository_work_requested.notify_one();
            return;
        }

        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn summarize(result: &Result<Option<DamagedFiles>, PgBackRestError>, finished_unix_s: i64) -> ArchiveVerification {
    let valid = ArchiveVerification { finished_unix_s, problem: None, affects_newest_backup: false };

    match result {
        Ok(None) => valid,
        Ok(Some(damaged)) => ArchiveVerification {
            problem: Some(damaged.to_string()),
            affects_newest_backup: damaged.affects_newest_backup,
            ..valid
        },
        Err(error) => ArchiveVerification { problem: Some(error_chain(error)), ..valid },
    }
}
