//! Makes the server what a desired state says. One at a time; an older state than the newest begun is refused, so a late
//! message cannot bring back what was dropped; every step can be repeated, so the next call repairs a crash in the middle. A state
//! that waited for its turn is not tried if a newer one waits too, or if the same was tried and failed meanwhile; one that is being
//! applied then goes no further than the schemas that it is at.

use crate::desired::plan::{Conflict, Plan, SchemaPlan, plan};
use crate::pg::applied;
use crate::pg::connect::{PgError, Target};
use crate::pg::endpoints::claim;
use crate::pg::existing::Existing;
use crate::pg::moving;
use crate::pg::session::Session;
use crate::pg::shape;
use crate::pg::spare::Spare;
use crate::worker::Worker;
use atoll_proto::agent::{Applied, DesiredState, WorkerMode, shard_schema};
use atoll_proto::{CatalogVersion, chain};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

/// Schemas are shaped over this many connections at a time.
const CONNECTIONS: usize = 2;
const STATEMENT_LIMIT: Duration = Duration::from_secs(600);
const STILL_WITHIN: Duration = Duration::from_millis(100);
/// Nobody can use a table while it is written anew. After a try that failed tables are left alone for so many times as long as it took, or
/// as one statement may take.
const REWRITE_REST: u32 = 3;

/// Applies desired states.
#[derive(Debug)]
pub struct Applier {
    worker: Arc<Worker>,
    progress: Arc<Mutex<Progress>>,
    /// What keeps it from applying, while anybody has it.
    still: Mutex<Weak<OwnedMutexGuard<Progress>>>,
    /// The catalog version that was asked for last.
    asked: AtomicU64,
    current: watch::Sender<Option<Arc<DesiredState>>>,
}

/// Keeps desired states from being applied while names change.
pub type Stillness = Arc<OwnedMutexGuard<Progress>>;

/// How far this process got.
#[derive(Debug, Default)]
pub struct Progress {
    spare: Spare,
    finished: Option<Finished>,
    failed: Option<Failed>,
    failed_rewrite: Option<FailedRewrite>,
    /// Whether tables may have been made durable that standbys have not confirmed; none before the first look.
    unconfirmed: Option<bool>,
    /// The failure that was logged last: the same again, every few seconds, is not worth a line.
    told: String,
    /// Whether a try since the last that succeeded has lost its connection.
    was_cut_off: bool,
}

/// What this process finished, and in which run of the server: in another run it is looked at again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Finished {
    catalog_version: CatalogVersion,
    server_started_at_us: i64,
}

/// What this process tried last, and could not finish.
#[derive(Debug)]
struct Failed {
    catalog_version: CatalogVersion,
    at: Instant,
    error: Arc<ApplyError>,
}

/// Tables were to be written anew, and something failed.
#[derive(Debug)]
struct FailedRewrite {
    /// Before this it is not tried again.
    again_from: Instant,
    error: String,
}

impl Progress {
    /// Why this version could not be applied, if that was found out after `asked_at`.
    fn failed_since(&self, asked_at: Instant, version: CatalogVersion) -> Option<Arc<ApplyError>> {
        let failed = self.failed.as_ref()?;
        (failed.catalog_version == version && failed.at >= asked_at).then(|| Arc::clone(&failed.error))
    }
}

/// Why a desired state was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// A newer one came before.
    #[error("catalog version {given} is older than {begun}, which this server is shaped by")]
    Stale {
        /// The version given.
        given: CatalogVersion,
        /// The newest version begun, or waiting for its turn.
        begun: CatalogVersion,
    },
    /// It is not for this worker.
    #[error("this worker belongs to {ours}, the desired state speaks for {theirs}")]
    NotOurs {
        /// What it belongs to.
        ours: String,
        /// Whom the state is for.
        theirs: String,
    },
    /// The worker's shards are not in it, and would be made empty.
    #[error(
        "database `{database}` is not the one that this worker has had: it holds nothing of Atoll's. See to `postgres.database` and the \
         server's address, or restore the database; to go on with empty shards, set `shaped` to false in the identity file and start the agent anew"
    )]
    OtherDatabase {
        /// Its name.
        database: String,
    },
    /// The server does not answer, or may not be a worker.
    #[error("the server is not ready: {reason}")]
    NotReady {
        /// Why.
        reason: String,
    },
    /// A table is in the way, or not to be touched now.
    #[error("a table is left as it is")]
    Conflict {
        /// The first of them.
        source: Conflict,
    },
    /// The server could not do it.
    #[error("the server could not be shaped")]
    Postgres {
        /// Why.
        #[from]
        source: PgError,
    },
}

impl Applier {
    /// For `worker`.
    pub fn new(worker: Arc<Worker>) -> Self {
        Self {
            worker,
            progress: Arc::default(),
            still: Mutex::default(),
            asked: AtomicU64::new(0),
            current: watch::Sender::new(None),
        }
    }

    /// The state that this process applied last, or tried to: what works by it looks itself at what is there.
    pub fn current(&self) -> watch::Receiver<Option<Arc<DesiredState>>> {
        self.current.subscribe()
    }

    /// Waits a little for the one that is being applied; none is applied while the answer is held. None if it takes longer.
    ///
    /// Moves share it, each changes other names. With a lock for readers one would still wait for the other, behind a state that waits.
    pub async fn hold_still(&self) -> Option<Stillness> {
        let holding = async {
            let mut shared = self.still.lock().await;
            let held = match shared.upgrade() {
                Some(held) => held,
                None => Arc::new(Arc::clone(&self.progress).lock_owned().await),
            };
            *shared = Arc::downgrade(&held);
            held
        };
        tokio::time::timeout(STILL_WITHIN, holding).await.ok()
    }

    /// Returns the last desired state that was applied or attempted, and whether the server matched
    /// it. Returns `None` while a state is being applied.
    pub async fn last_attempt(&self) -> Option<(Arc<DesiredState>, bool)> {
        let progress = tokio::time::timeout(STILL_WITHIN, self.progress.lock()).await.ok()?;
        let desired = self.current.borrow().clone()?;
        let converged = progress.finished.is_some_and(|finished| finished.catalog_version == desired.catalog_version);
        Some((desired, converged))
    }

    /// Makes the next registration apply the desired state again, even if its version is unchanged.
    pub async fn invalidate(&self) {
        self.progress.lock().await.finished = None;
    }

    /// Whether one is being applied right now.
    pub fn is_busy(&self) -> bool {
        self.progress.try_lock().is_err()
    }

    /// Makes the server so. Runs to its end even if the caller goes away. Failures are logged here, each once.
    pub async fn apply(self: &Arc<Self>, desired: DesiredState) -> Result<Applied, Arc<ApplyError>> {
        let applier = Arc::clone(self);
        let applying = tokio::spawn(async move { applier.apply_alone(desired).await });
        applying.await.unwrap_or_else(|_| {
            let reason = "applying was cut off".to_owned();
            Err(Arc::new(ApplyError::NotReady { reason }))
        })
    }

    async fn apply_alone(&self, desired: DesiredState) -> Result<Applied, Arc<ApplyError>> {
        let (catalog_version, asked_at) = (desired.catalog_version.0, Instant::now());
        let is_ours = self.check_membership(&desired).is_ok();
        if is_ours {
            self.asked.store(catalog_version, Ordering::Relaxed);
        }
        let mut progress = self.progress.lock().await;
        if is_ours && let Some(error) = progress.failed_since(asked_at, desired.catalog_version) {
            return Err(error);
        }
        let error = match self.make_so(&desired, &mut progress).await {
            Ok(applied) => {
                self.worker.status.applied(applied.catalog_version);
                progress.failed = None;
                progress.told.clear();
                progress.was_cut_off = false;
                return Ok(applied);
            }
            Err(error) => Arc::new(error),
        };
        let text = chain(&*error);
        match &*error {
            // Refused because of what was asked, not because of the server: a coordinator is behind.
            ApplyError::Stale { .. } => tracing::debug!(catalog_version, error = text, "older desired state ignored"),
            // Starting, on its way back, or waiting for standbys: the status tells of it, and whoever asked tries again.
            ApplyError::NotReady { .. } => {
                tracing::debug!(catalog_version, error = text, "desired state not applied yet");
                self.worker.status.apply_failed(text);
            }
            // Once is nothing: the agent ends its sessions itself when its server gets another role.
            ApplyError::Postgres { source } if source.is_cut_off() && !progress.was_cut_off => {
                progress.was_cut_off = true;
                tracing::info!(catalog_version, error = text, "desired state not applied yet");
                self.worker.status.apply_failed(text);
            }
            ApplyError::NotOurs { .. }
            | ApplyError::OtherDatabase { .. }
            | ApplyError::Conflict { .. }
            | ApplyError::Postgres { .. } => {
                if progress.told != text {
                    tracing::error!(catalog_version, error = text, "desired state not applied");
                    progress.told.clone_from(&text);
                }
                if !matches!(*error, ApplyError::NotOurs { .. }) {
                    self.worker.status.apply_failed(text);
                    let error = Arc::clone(&error);
                    progress.failed =
                        Some(Failed { catalog_version: desired.catalog_version, at: Instant::now(), error });
                }
            }
        }
        Err(error)
    }

    async fn make_so(&self, desired: &DesiredState, progress: &mut Progress) -> Result<Applied, ApplyError> {
        self.check_membership(desired)?;
        let server_started_at_us = self.worker.server.ready().map_err(|reason| ApplyError::NotReady { reason })?;
        let this = Finished { catalog_version: desired.catalog_version, server_started_at_us };
        if progress.finished == Some(this) {
            return Ok(Applied { catalog_version: desired.catalog_version });
        }
        let asked = CatalogVersion(self.asked.load(Ordering::Relaxed));
        if desired.catalog_version < asked {
            return Err(ApplyError::Stale { given: desired.catalog_version, begun: asked });
        }
        let session = progress.spare.take(&self.worker, STATEMENT_LIMIT).await?;
        let mut completed = None;
        if let Some(row) = applied::read(&session).await? {
            completed = row.applied.filter(|applied| *applied == row.begun);
            if row.cluster_id != desired.cluster_id {
                return Err(ApplyError::NotOurs {
                    ours: format!("cluster {}", row.cluster_id),
                    theirs: format!("cluster {}", desired.cluster_id),
                });
            }
            if desired.catalog_version < row.begun {
                return Err(ApplyError::Stale { given: desired.catalog_version, begun: row.begun });
            }
            // An agent before this one may have left off anywhere.
            progress.unconfirmed.get_or_insert(row.applied != Some(row.begun));
        } else if self.worker.identity().shaped {
            return Err(ApplyError::OtherDatabase { database: self.worker.config.postgres.database.clone() });
        }
        progress.finished = None;
        applied::begin(&session, &desired.cluster_id, desired.catalog_version).await?;
        if let Err(error) = self.worker.keep_shaped() {
            tracing::error!(error = chain(&error), "it cannot be kept that the database was shaped");
        }
        self.adopt(&session).await?;
        moving::copy::disown(&session, &desired.shard_schemas()).await?;
        moving::names::reclaim(&session, desired).await?;
        let shaped = self.shape(&session, desired, completed, progress).await;
        // A step that fails again and again must not hold up what goes on beside this. The same state again is no news there.
        if shaped.is_ok() || self.current.borrow().as_deref() != Some(desired) {
            self.current.send_replace(Some(Arc::new(desired.clone())));
        }
        let schemas = shaped?;
        applied::finish(&session, desired.catalog_version).await?;
        moving::forget(&session, &desired.moves, desired.catalog_version).await?;
        progress.spare.keep(session);
        self.worker.status.moves_open(&desired.moves);
        progress.finished = Some(this);
        tracing::info!(catalog_version = desired.catalog_version.0, schemas_changed = schemas, "desired state applied");
        Ok(Applied { catalog_version: desired.catalog_version })
    }

    /// Makes, changes and drops what can be. Tells how many schemas lacked something, or why one still does.
    /// `completed` is the previous catalog version, if it was applied in full.
    async fn shape(
        &self,
        session: &Session,
        desired: &DesiredState,
        completed: Option<CatalogVersion>,
        Progress { failed_rewrite, unconfirmed, .. }: &mut Progress,
    ) -> Result<usize, ApplyError> {
        shape::end_orphans(session).await?;
        let mut wanted = desired.clone();
        // What this server has retired belongs, or will belong, to another group: made anew it would take writes that nobody finds. What
        // exists is read first, so that a schema which is retired in between is in one of the two.
        let existing = Existing::read(session).await?;
        let retired = moving::retired(session).await?;
        wanted.shards.retain(|shard| !retired.contains(&shard_schema(shard.shard, shard.generation)));
        let mut plan = plan(&wanted, &existing);
        if let Some(completed) = completed {
            plan.mark_lost_tables(&wanted, &existing, completed);
        }
        let begun = Instant::now();
        if let Some(failed) = failed_rewrite.as_ref().filter(|failed| begun < failed.again_from) {
            plan.put_off_rewrites(&failed.error);
        }
        let rewrites = plan.rewrites();
        let unconfirmed = unconfirmed.get_or_insert(false);
        *unconfirmed |= plan.makes_durable();
        let Plan { schemas: plans, conflicts } = plan;
        let schemas = plans.len();
        let shaped = shape_all(&self.worker.target(), plans, desired.catalog_version, &self.asked).await;
        if rewrites && let Err(error) = &shaped {
            let again_from = Instant::now() + begun.elapsed().min(STATEMENT_LIMIT) * REWRITE_REST;
            *failed_rewrite = Some(FailedRewrite { again_from, error: chain(error) });
        }
        if !shaped? {
            let begun = CatalogVersion(self.asked.load(Ordering::Relaxed));
            return Err(ApplyError::Stale { given: desired.catalog_version, begun });
        }
        if let Some(source) = conflicts.into_iter().next() {
            return Err(ApplyError::Conflict { source });
        }
        // Once this is told nobody remembers what was dropped: a standby that took over without the drop would show it again. And one without the
        // rows of a table that was made durable would show it empty.
        if (*unconfirmed || !desired.dropping.is_empty())
            && !applied::is_on_standbys(&self.worker.target(), session).await?
        {
            let reason = "too few standbys have confirmed what was dropped, or made durable".to_owned();
            return Err(ApplyError::NotReady { reason });
        }
        *unconfirmed = false;
        Ok(schemas)
    }

    /// The catalog took an external server's data for this worker's: from now on they are known again wherever the server is.
    async fn adopt(&self, session: &Session) -> Result<(), PgError> {
        let Some(server) = self.worker.server.system_identifier() else { return Ok(()) };
        if self.worker.config.mode == WorkerMode::External {
            // First the claim: by it they are known to be ours where the file does not say so yet.
            claim::write(session, &self.worker.uid()).await?;
            if let Err(error) = self.worker.keep_server(server) {
                tracing::error!(error = chain(&error), "the server's identity cannot be kept");
            }
        }
        Ok(())
    }

    fn check_membership(&self, desired: &DesiredState) -> Result<(), ApplyError> {
        let Some(membership) = self.worker.membership() else {
            return Err(ApplyError::NotReady { reason: "the worker has not registered yet".to_owned() });
        };
        if membership.cluster_id != desired.cluster_id || membership.group != desired.group {
            return Err(ApplyError::NotOurs {
                ours: format!("cluster {}, group {}", membership.cluster_id, membership.group),
                theirs: format!("cluster {}, group {}", desired.cluster_id, desired.group),
            });
        }
        Ok(())
    }
}

/// Carries out all plans, a few at a time. A plan that fails does not keep the others back; the first error is told. False if some were not
/// begun, because a newer version than theirs was `asked` for: they may write tables anew that it wants as they are.
async fn shape_all(
    target: &Target,
    plans: Vec<SchemaPlan>,
    version: CatalogVersion,
    asked: &AtomicU64,
) -> Result<bool, PgError> {
    let waiting = std::sync::Mutex::new(plans.into_iter());
    let next = || {
        let is_newest = version.0 >= asked.load(Ordering::Relaxed);
        if is_newest { waiting.lock().expect("nobody panics while taking the next plan").next() } else { None }
    };
    let shapers = (0..CONNECTIONS).map(|_| async {
        let mut first_error = None;
        let Some(mut plan) = next() else {
            return Ok(());
        };
        let session = target.connect(STATEMENT_LIMIT).await?;
        loop {
            match shape::carry_out(&session, &plan).await {
                Ok(()) => {}
                Err(error) if error.is_lost() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            match next() {
                Some(following) => plan = following,
                None => return first_error.map_or(Ok(()), Err),
            }
        }
    });
    futures::future::join_all(shapers).await.into_iter().collect::<Result<(), PgError>>()?;
    Ok(waiting.into_inner().expect("nobody panicked while taking the next plan").next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::nowhere;

    #[test]
    fn who_waited_for_a_try_that_failed_takes_its_outcome() {
        let (begun, second) = (Instant::now(), Duration::from_secs(1));
        let error = Arc::new(ApplyError::NotReady { reason: "x".to_owned() });
        let failed = Failed { catalog_version: CatalogVersion(5), at: begun + second, error };
        let progress = Progress { failed: Some(failed), ..Progress::default() };
        assert!(progress.failed_since(begun, CatalogVersion(5)).is_some());
        assert!(progress.failed_since(begun, CatalogVersion(6)).is_none(), "another state was not tried");
        assert!(progress.failed_since(begun + 2 * second, CatalogVersion(5)).is_none(), "asked again later");
    }

    #[tokio::test]
    async fn a_state_goes_no_further_once_a_newer_one_is_asked_for() {
        let plan = SchemaPlan { schema: "s0000_g1".to_owned(), steps: Vec::new() };
        let shape = async |plans: Vec<SchemaPlan>, asked: u64| {
            let asked = AtomicU64::new(asked);
            shape_all(&nowhere(), plans, CatalogVersion(5), &asked).await
        };
        assert!(shape(vec![plan.clone()], 5).await.is_err(), "it is begun");
        assert!(matches!(shape(vec![plan], 6).await, Ok(false)));
        assert!(matches!(shape(Vec::new(), 6).await, Ok(true)), "nothing is left to do");
    }
}
