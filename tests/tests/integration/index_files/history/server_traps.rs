//! Histories on one server, in which a saved index stops fitting the server or the table.
//!
//! Most traps let the index read the removal of the row `manual`, and then lose that commit. An index that
//! survives this misses the row in every later search.

use super::recorder::{self, Role, Sessions};
use crate::index_files::crashes::{CheckpointState, MAX_CRASHES, crash_after_unflushed_write};
use crate::index_files::fixture::{Fixture, MARKER_MISSING, TIMEOUT};
use cluster_tests::api::findings::DRIFT_CORRECTED_LOG;
use cluster_tests::cluster::moves;
use cluster_tests::fixtures::keyword;
use cluster_tests::fixtures::quantized::near;
use cluster_tests::support::processes::copy_tree;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

/// A one-server fixture with running sessions.
struct History {
    fixture: Fixture,
    sessions: Sessions,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_forget_the_commits_that_a_crash_has_lost() {
    let mut history = History::start("index_history_lost").await;

    history.lose_commit_in_crash(CheckpointState::Idle).await;
    history.lose_commit_in_crash(CheckpointState::Pending).await;
    history.empty_unlogged_table().await;

    history.sessions.check().await;
    history.fixture.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_forget_the_commits_that_a_restore_has_lost() {
    let mut history = History::start("index_history_restored").await;

    history.lose_commit_in_restore(Markers::Lost).await;
    history.lose_commit_in_restore(Markers::Copied).await;

    history.sessions.check().await;
    history.fixture.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_reflect_the_changes_that_an_absent_agent_cannot_replay() {
    let mut history = History::start("index_history_absent").await;

    history.purge_tombstones().await;
    history.bypass_trigger().await;
    history.truncate().await;
    history.change_analyzer().await;
    history.change_file_format().await;

    history.sessions.check().await;
    history.fixture.finish(&[DRIFT_CORRECTED_LOG]).await;
}

/// The fate of the newest markers in a restore.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Markers {
    Lost,
    /// Their rows are inserted into the restored server, as a logical dump would insert them.
    Copied,
}

impl History {
    async fn start(name: &'static str) -> Self {
        let fixture = Fixture::start(name, 1).await;
        fixture.sql(&recorder::insert_sql(&fixture.table)).await;

        let sessions = Sessions::start([fixture.client.clone(), fixture.client.clone()], &[Role::Primary]);
        let history = Self { fixture, sessions };
        history.put_manually().await;
        history.fixture.wait_until_saved().await;

        history
    }

    async fn lose_commit_in_crash(&self, state: CheckpointState) {
        let Self { fixture, sessions } = self;
        let removal = recorder::remove_sql(&fixture.table);
        let is_present = format!("select key from {} where key = 'manual' and value like '%near'", fixture.table);

        for _ in 0..MAX_CRASHES {
            let paused = sessions.pause().await;
            crash_after_unflushed_write(fixture, state, &removal, async || fixture.wait_until_indexed().await).await;

            if fixture.sql(&is_present).await.is_empty() {
                // Another commit has flushed the removal.
                self.put_manually().await;
                fixture.wait_until_saved().await;
                continue;
            }

            drop(paused);
            sessions.wait_for_searches("a crash that lost a commit").await;
            fixture.terminate_index_connections().await;
            return sessions.wait_for_searches("reopening the saved indexes").await;
        }

        panic!("the commit survived every crash");
    }

    async fn lose_commit_in_restore(&mut self, markers: Markers) {
        let Self { fixture, sessions } = self;
        let paused = sessions.pause().await;

        // A graceful stop also stops PostgreSQL, so the data directory can be copied.
        fixture.stop_agent().await;
        let older_copy = fixture.cluster.scratch_dir().join("older-copy");
        copy_tree(&fixture.worker.data_dir, &older_copy);
        fixture.start_agent();

        fixture.sql(&recorder::remove_sql(&fixture.table)).await;
        fixture.wait_until_indexed().await;
        fixture.wait_until_saved().await;
        fixture.kill_agent().await;
        let marker_rows = fixture.sql("select json_agg(marker) from atoll.index_markers marker").await.remove(0);

        fixture.kill_postgres().await;
        std::fs::remove_dir_all(&fixture.worker.data_dir).unwrap();
        std::fs::rename(&older_copy, &fixture.worker.data_dir).unwrap();

        if markers == Markers::Copied {
            // The agent starts PostgreSQL, and must not get to replace its saved indexes.
            fixture.enable_failpoint(MARKER_MISSING);
            fixture.start_agent();
            moves::wait_for_failpoint(&fixture.cluster, MARKER_MISSING, TIMEOUT).await;
            fixture.kill_agent().await;
            fixture.resume(MARKER_MISSING);

            let rows = format!("json_populate_recordset(null::atoll.index_markers, '{marker_rows}')");
            fixture
                .sql(&format!("delete from atoll.index_markers; insert into atoll.index_markers select * from {rows}"))
                .await;
        }

        fixture.start_agent();
        drop(paused);
        sessions.wait_for_searches("a restore").await;
    }

    async fn empty_unlogged_table(&mut self) {
        let Self { fixture, sessions } = self;
        let table = fixture.table.clone();
        let settings =
            json!({"dimensions": near().len(), "durability": "ephemeral", "text_index": {"language": "simple"}});
        fixture.client.put("/v1/collections/c", &settings).await.expect(200);
        sessions.wait_for_searches("a change of durability").await;

        let paused = sessions.pause().await;
        fixture.sql(&format!("create table public.saved_rows as select * from {table}")).await;
        fixture.sql(&recorder::remove_sql(&table)).await;
        fixture.wait_until_indexed().await;
        fixture.wait_until_saved().await;

        fixture.kill_postgres().await;
        assert_eq!(fixture.sql(&format!("select count(*) from {table}")).await, ["0"]);
        fixture.sql(&format!("insert into {table} select * from public.saved_rows")).await;

        drop(paused);
        sessions.wait_for_searches("the crash of an unlogged table").await;
    }

    async fn purge_tombstones(&mut self) {
        self.fixture.kill_agent().await;
        self.fixture.sql(&format!("delete from {} where key = 'first'", self.fixture.table)).await;
        self.fixture.purge_tombstones().await;

        self.fixture.start_agent();
        self.sessions.wait_for_searches("purged tombstones").await;
        self.fixture.wait_until_saved().await;

        assert!(keyword::uses_index(&keyword::search(&self.fixture.client, "c", &keyword::request()).await));
        assert_eq!(self.fixture.metrics().builds().await, 0, "comparing the keys is enough");
    }

    async fn bypass_trigger(&mut self) {
        let table = self.fixture.table.clone();
        self.sessions.remove_manually(&table, async |update| drop(self.fixture.sql(update).await)).await;
        self.fixture.wait_until_indexed().await;
        self.fixture.wait_until_saved().await;

        self.fixture.kill_agent().await;
        let disable = format!("alter table {table} disable trigger atoll_written");
        let enable = format!("alter table {table} enable always trigger atoll_written");
        let execute = async |update: &str| drop(self.fixture.sql(&format!("{disable}; {update}; {enable}")).await);
        self.sessions.put_manually(&table, execute).await;

        self.assert_rebuilt("a disabled trigger").await;
    }

    async fn truncate(&mut self) {
        let table = self.fixture.table.clone();
        let refill = format!(
            "set session_replication_role = replica; lock table {table}; \
             create temporary table saved_rows as select * from {table}; \
             truncate {table}; insert into {table} select * from saved_rows"
        );

        self.fixture.kill_agent().await;
        self.fixture.sql(&refill).await;

        self.assert_rebuilt("TRUNCATE").await;
    }

    /// The German stemmer changes the term `filler`, so the old index would return too few hits.
    async fn change_analyzer(&mut self) {
        self.fixture.kill_agent().await;
        self.fixture.change_language("german").await;

        self.assert_rebuilt("a change of the analyzer").await;
    }

    /// The manifest starts with the format's version, and ends with a checksum.
    async fn change_file_format(&mut self) {
        self.fixture.kill_agent().await;
        let path = self.fixture.index_directory().join("manifest");
        let mut manifest = std::fs::read(&path).unwrap();

        let (contents, checksum) = manifest.split_last_chunk_mut().unwrap();
        contents[0] += 1;
        *checksum = xxh3_64(contents).to_le_bytes();
        std::fs::write(&path, manifest).unwrap();

        self.assert_rebuilt("a change of the file format").await;
    }

    /// Starts the agent, which must rebuild an index while the sessions search.
    async fn assert_rebuilt(&mut self, after: &str) {
        self.fixture.start_agent();
        self.sessions.wait_for_searches(after).await;
        self.fixture.metrics().wait_for_build_after(0).await;

        self.sessions.wait_for_searches(&format!("the rebuild after {after}")).await;
        self.fixture.wait_until_saved().await;
    }

    async fn put_manually(&self) {
        let execute = async |update: &str| drop(self.fixture.sql(update).await);

        self.sessions.put_manually(&self.fixture.table, execute).await;
    }
}
