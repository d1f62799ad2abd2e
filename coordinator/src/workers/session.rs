//! A connection to a worker, with what is set in its session.
//!
//! A read is one statement and needs no transaction of its own, only its settings: which way the server takes, how wide it walks a
//! graph, when it gives up. They are set in the session, ahead of the statement and in the same flight, and are still in force when
//! the next read comes. So what is in force is remembered here, and only what the next one wants otherwise is sent: mostly nothing.
//! That saves the server five statements and the coordinator two answers a read.
//!
//! No setting reaches a statement that did not ask for it. A read says all that bears on it, and what opens a transaction
//! ([`Session::opening`]) begins with a session as it was at first. A connection whose statement failed, or was not waited for, is
//! thrown away, so what is remembered is true.

use super::doubt::{self, Doubt, Heard};
use super::prepared::Prepared;
use atoll_trust::PostgresTls;
use deadpool::managed::{self, Metrics, RecycleError, RecycleResult};
use deadpool_postgres::ClientWrapper;
use std::borrow::Cow;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tokio_postgres::{Config, Error, Statement};

/// A connection to a worker.
#[derive(Debug)]
pub struct Session {
    client: ClientWrapper,
    doubt: Doubt,
    /// Set by [`Self::mark_outcome_unknown`].
    outcome_unknown: AtomicBool,
    is_standby: bool,
    /// Settings of reads that are in force, if there are any.
    in_force: Mutex<Option<ReadSettings>>,
    prepared: Mutex<Prepared<Statement>>,
    /// What `outdated` was when the first of them was prepared.
    prepared_since: AtomicU64,
    /// Grows when what is prepared may be outdated.
    outdated: Arc<AtomicU64>,
    tls: PostgresTls,
}

/// What a read wants set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadSettings {
    timeout_ms: u64,
    /// Whether one plan serves every execution, and reads no table as it lies.
    is_fixed: bool,
    sorts: bool,
    /// None if it walks no graph: then it does not matter.
    ef: Option<u32>,
}

impl ReadSettings {
    /// The server ends the statement at the deadline, or some time after: an exact time would have to be sent each time, and the
    /// coordinator cancels what is late by itself. The way is the server's choice, made for the values at hand.
    pub(super) fn until(deadline: Instant) -> Self {
        let left = deadline.saturating_duration_since(Instant::now());
        Self { timeout_ms: at_least(left), is_fixed: false, sorts: true, ef: None }
    }

    /// There is one right way: by an index, and in its order. The server's statistics have no say, which may be old, and it is
    /// not looked for each time, which takes as long as scanning a hundred rows.
    pub(super) fn fixed_way(self) -> Self {
        Self { is_fixed: true, sorts: false, ..self }
    }

    /// What is found is sorted anyhow: else the server may rather read all rows in their order than those that an index finds.
    pub(super) fn sorting(self) -> Self {
        Self { sorts: true, ..self }
    }

    /// Walks graphs with this `ef`, once: what they give is then the nearest they know, and too few are seen to be (adr/0013).
    pub(super) fn walk(self, ef: u32) -> Self {
        Self { ef: Some(ef), ..self }
    }

    /// Opens a transaction in which they are in force, and after it no more.
    pub(super) fn in_transaction(&self) -> String {
        format!("begin read only; set local {}", self.as_text().join("; set local "))
    }

    /// As the server takes them.
    fn as_text(&self) -> Vec<String> {
        let plan = if self.is_fixed { "force_generic_plan" } else { "force_custom_plan" };
        let on = |is_on| if is_on { "on" } else { "off" };
        let mut settings = vec![
            format!("statement_timeout = {}", self.timeout_ms),
            format!("plan_cache_mode = {plan}"),
            format!("enable_seqscan = {}", on(!self.is_fixed)),
            format!("enable_sort = {}", on(self.sorts)),
        ];
        if let Some(ef) = self.ef {
            settings.extend([format!("hnsw.ef_search = {ef}"), "hnsw.iterative_scan = off".to_owned()]);
        }
        settings
    }
}

/// The next of a few times, in milliseconds, so that most reads want the same one.
fn at_least(left: Duration) -> u64 {
    const STEPS: [u64; 8] = [20, 50, 200, 500, 1_000, 2_000, 5_000, 20_000];
    // Beyond them in whole minutes: `limits.deadline_ms_max` may allow any.
    let minutes = || left.as_millis().div_ceil(60_000) as u64 * 60_000;
    STEPS.into_iter().find(|ms| left <= Duration::from_millis(*ms)).unwrap_or_else(minutes)
}

impl Session {
    /// Connects. Nothing is set yet; what it prepares is forgotten when `outdated` grows.
    pub(super) async fn connect(config: &Config, outdated: Arc<AtomicU64>, tls: PostgresTls) -> Result<Self, Error> {
        let Heard { client, doubt, is_standby } = doubt::connect(config, tls.clone()).await?;
        let (prepared, prepared_since) = (Mutex::new(Prepared::new()), outdated.load(Ordering::Relaxed).into());
        let (outcome_unknown, in_force) = (AtomicBool::new(false), Mutex::default());
        Ok(Self { client, doubt, outcome_unknown, is_standby, in_force, prepared, prepared_since, outdated, tls })
    }

    /// Returns true if a write has an unknown outcome, whatever the server's response said.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.doubt.is_there() || self.outcome_unknown.load(Ordering::Relaxed)
    }

    /// Records that a statement ran outside its transaction, or that a commit may not be durable.
    pub(super) fn mark_outcome_unknown(&self) {
        self.outcome_unknown.store(true, Ordering::Relaxed);
    }

    /// How further connections to the same server are made, such as one that cancels a statement.
    pub(super) fn tls(&self) -> PostgresTls {
        self.tls.clone()
    }

    /// The statement of a text, which stays prepared.
    pub(super) async fn prepare_cached(&self, text: &str) -> Result<Statement, Error> {
        match self.kept(text) {
            Some(statement) => Ok(statement),
            None => self.prepare_new(text).await,
        }
    }

    /// The same for a transaction. The server takes locks for a new text, and until the transaction is opened the timeout of the last read is
    /// in force: it must not end the wait for them.
    pub(super) async fn prepare_for_transaction(&self, text: &str) -> Result<Statement, Error> {
        if let Some(statement) = self.kept(text) {
            return Ok(statement);
        }
        let set_back = self.opening("");
        if !set_back.is_empty() {
            self.client.batch_execute(&set_back).await?;
        }
        self.prepare_new(text).await
    }

    /// The same for a read with these settings: the timeout of the last one must not end the wait either.
    pub(super) async fn prepare_for_read(&self, text: &str, settings: &ReadSettings) -> Result<Statement, Error> {
        if let Some(statement) = self.kept(text) {
            return Ok(statement);
        }
        if let Some(change) = self.change_to(settings) {
            self.client.batch_execute(&change).await?;
        }
        self.prepare_new(text).await
    }

    fn kept(&self, text: &str) -> Option<Statement> {
        self.prepared().get(text).cloned()
    }

    async fn prepare_new(&self, text: &str) -> Result<Statement, Error> {
        let statement = self.client.prepare(text).await?;
        self.prepared().put(text, statement.clone());
        Ok(statement)
    }

    /// Notes that a prepared statement is hardly ever wanted again: it goes when some others of the kind have come.
    pub(super) fn is_rare(&self, text: &str) {
        self.prepared().is_rare(text);
    }

    fn prepared(&self) -> MutexGuard<'_, Prepared<Statement>> {
        let mut prepared = self.prepared.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.outdated.load(Ordering::Relaxed);
        if self.prepared_since.swap(now, Ordering::Relaxed) != now {
            *prepared = Prepared::new();
        }
        prepared
    }

    /// What to send ahead of a read that wants these settings; none if all are in force.
    pub(super) fn change_to(&self, wanted: &ReadSettings) -> Option<String> {
        let mut in_force = self.in_force.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut in_force, *wanted)
    }

    /// What to send to open a transaction by `begin`: nothing that a read left behind is in force in it.
    pub(super) fn opening<'a>(&self, begin: &'a str) -> Cow<'a, str> {
        let mut in_force = self.in_force.lock().unwrap_or_else(PoisonError::into_inner);
        match in_force.take() {
            Some(_) => format!("reset all; {begin}").into(),
            None => begin.into(),
        }
    }
}

fn change(in_force: &mut Option<ReadSettings>, wanted: ReadSettings) -> Option<String> {
    // A read that walks no graph leaves the last one's ef in force.
    let next = ReadSettings { ef: wanted.ef.or(in_force.and_then(|before| before.ef)), ..wanted };
    let before = in_force.replace(next);
    if before == Some(next) {
        return None;
    }
    let before = before.as_ref().map(ReadSettings::as_text).unwrap_or_default();
    let changed = next.as_text().into_iter().filter(|setting| !before.contains(setting));
    Some(changed.map(|setting| format!("set {setting}; ")).collect())
}

impl Deref for Session {
    type Target = ClientWrapper;

    fn deref(&self) -> &ClientWrapper {
        &self.client
    }
}

/// Makes sessions for a pool.
#[derive(Debug)]
pub(super) struct Sessions {
    config: Config,
    tls: PostgresTls,
    outdated: Arc<AtomicU64>,
    is_standby: AtomicBool,
}

impl Sessions {
    /// Connects as `config` says.
    pub(super) fn new(config: Config, tls: PostgresTls) -> Self {
        Self { config, tls, outdated: Arc::default(), is_standby: AtomicBool::new(false) }
    }

    /// Whether the server was a standby when it was last connected to. It ends its connections when it becomes one, and when it is one no
    /// more.
    pub(super) fn is_standby(&self) -> bool {
        self.is_standby.load(Ordering::Relaxed)
    }

    /// What any of its sessions has prepared is not used again.
    pub(super) fn forget_statements(&self) {
        self.outdated.fetch_add(1, Ordering::Relaxed);
    }
}

impl managed::Manager for Sessions {
    type Type = Session;
    type Error = Error;

    async fn create(&self) -> Result<Session, Error> {
        let session = Session::connect(&self.config, self.outdated.clone(), self.tls.clone()).await?;
        self.is_standby.store(session.is_standby, Ordering::Relaxed);
        Ok(session)
    }

    async fn recycle(&self, session: &mut Session, _: &Metrics) -> RecycleResult<Error> {
        match session.is_closed() {
            true => Err(RecycleError::message("the connection is closed")),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_what_is_wanted_otherwise_is_sent() {
        let deadline = Instant::now() + Duration::from_secs(2);
        let mut in_force = None;
        let walk = ReadSettings::until(deadline).fixed_way().walk(64);
        let all = change(&mut in_force, walk).unwrap();
        for part in
            ["statement_timeout = 2000;", "force_generic_plan", "enable_sort = off", "ef_search = 64", "scan = off"]
        {
            assert!(all.contains(part), "{part} in {all}");
        }
        assert_eq!(change(&mut in_force, walk), None);
        assert_eq!(change(&mut in_force, ReadSettings::until(deadline).fixed_way()), None, "no walk, no ef");
        let wider = change(&mut in_force, ReadSettings::until(deadline).fixed_way().walk(120));
        assert_eq!(wider.unwrap(), "set hnsw.ef_search = 120; ");
        let free = change(&mut in_force, ReadSettings::until(deadline)).unwrap();
        assert_eq!(free, "set plan_cache_mode = force_custom_plan; set enable_seqscan = on; set enable_sort = on; ");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_never_gives_up_before_the_deadline() {
        for (ms, step) in
            [(1, 20), (20, 20), (21, 50), (1_999, 2_000), (20_001, 60_000), (60_000, 60_000), (60_001, 120_000)]
        {
            assert_eq!(at_least(Duration::from_millis(ms)), step);
        }
    }
}
