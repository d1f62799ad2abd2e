//! Tests resharding jobs whose sources and targets are all on one server.
//!
//! The number passed with each command is the catalog version that started the job's phase. A
//! *marker* is a numbered snapshot of the source.
#![allow(clippy::unwrap_used)]

use crate::support::{GROUP, RunningAgent, WorkerFixture, collection, desired_state, move_spec};
use atoll_agent::postgres::session::PgSession;
use atoll_agent::schema::sql::expired_rows::{ExpiryCursors, delete_expired};
use atoll_agent::schema::sql::move_records::drop_finished_tables;
use atoll_proto::internal::moves::{MoveOperation, MoveSource, MoveSpec, MoveTarget};
use atoll_proto::types::ring::ShardRing;
use atoll_proto::types::shard_map::ShardRange;
use atoll_proto::{Durability, Generation, ShardId};
use cluster_tests::support::poll;
use serde_json::Value;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Long enough that the fence does not expire before the next command, even on a slow machine.
const MAX_PAUSE_MS: u32 = 120_000;
const RING_SHARDS: u32 = 3;
const COLUMNS: &str = "namespace, key, value, metadata, tags, embedding::text, version, created_at";
/// Counts the job's tables and privileges.
const LEFTOVERS: &str = "select count(*) + has_schema_privilege('atoll_move', 'atoll', 'usage')::int
                                + has_table_privilege('atoll_move', 'atoll.deleted_rows', 'select')::int
                           from pg_class
                          where relname ~ '^move_[0-9]' or relnamespace::regnamespace::text ~ '^retired'";

#[tokio::test(flavor = "multi_thread")]
async fn split_resumes_its_copy_and_follows_every_change() {
    let mut fixture = WorkerFixture::new("routed-split").await;
    // A batch has 2 MB, so one command copies at most one batch.
    fixture.extra_config = "moves.copy_mb_per_second = 1\n".to_owned();
    let [kept, given] = ShardRange::initial(ShardId(1)).halves().unwrap();
    let job = Job::start(&fixture, &[1], vec![(1, kept), (3, given)]).await;
    let (low, high) = (namespace_in(0..128), namespace_in(128..256));
    job.sql(&(insert("s0001_g1", &low, 1, 2_500) + &insert("s0001_g1", &high, 1, 2_500))).await;
    // The records fill more than one batch.
    job.sql("insert into s0001_g1._idempotency select gen_random_uuid(), 'a' from generate_series(1, 2100)").await;
    job.run(10, MoveOperation::PrepareSource, None).await;
    job.run(10, MoveOperation::CreateCopy, None).await;
    let copied = "select (select count(*) from s0001_g2.memories) + (select count(*) from s0003_g2.memories)";
    poll::until("the first batch", WAIT_TIMEOUT, async || {
        let (code, response) = job.agent.send_command(&job.spec, 11, MoveOperation::CopyRows).await;
        if job.count(copied).await > 0 { Ok(()) } else { Err(format!("{code}: {response}")) }
    })
    .await;
    assert!(job.count(copied).await < 5_000);

    // Change rows on both sides of the copy's position, and restart the agent.
    job.sql("update s0001_g1.memories set version = 2 where key in ('1', '999')").await;
    job.sql("delete from s0001_g1.memories where key in ('10', '998')").await;
    job.sql("update atoll.deleted_rows set deleted_at = now() - interval '1 hour'").await;
    job.sql("update s0001_g1.memories set expires_at = now() - interval '1 s' where key = '11'").await;
    let schemas = ["s0001_g1".to_owned()];
    delete_expired(&job.owner, &schemas, &["memories"], &mut ExpiryCursors::default()).await.unwrap();
    let tombstones = "select count(*) from atoll.deleted_rows where key in ('10', '11', '998')";
    assert_eq!(job.count(tombstones).await, 6, "the job needs all tombstones, even for an unindexed collection");
    job.agent.stop();
    let job = Job::start_agent(&fixture, job.spec).await;
    job.run(11, MoveOperation::CopyRows, None).await;
    job.run(12, MoveOperation::BuildIndexes, None).await;

    // This transaction is in progress at one marker, and commits before the next.
    let slow_writer = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    let slow_write =
        format!("begin; delete from s0001_g1.memories where key = '20'; {}", insert("s0001_g1", &low, 0, 0));
    slow_writer.run("write", &slow_write).await.unwrap();
    job.sql(&format!("delete from s0001_g1.memories where key like '3%'; {}", insert("s0001_g1", &high, 30, 39))).await;
    let early = job.run(13, MoveOperation::WriteMarker, None).await["marker"].as_u64();
    job.run(13, MoveOperation::CatchUp, early).await;
    slow_writer.run("commit", "commit").await.unwrap();

    // Neither a later write nor a repeated wait affects the verification.
    job.run(14, MoveOperation::FreezeCopy, None).await;
    let source = job.run(14, MoveOperation::ChecksumSource, None).await;
    job.sql("update s0001_g1.memories set value = null, tags = '{late}' where key = '40'").await;
    job.run(14, MoveOperation::CatchUp, early).await;
    let target = job.run(14, MoveOperation::ChecksumCopy, source["marker"].as_u64()).await;
    assert_eq!(target["checksums"], source["checksums"]);
    assert_eq!(source["checksums"][0]["rows"], job.count("select count(*) from s0001_g1.memories").await);

    job.sql("insert into s0001_g1._idempotency (key, request_hash) values (gen_random_uuid(), 'b')").await;
    job.cut_over(15).await;
    for (schema, namespace) in [("s0001_g3", &low), ("s0003_g3", &high)] {
        let expected = format!("select {COLUMNS} from retired_3_s0001_g1.memories where namespace = '{namespace}'");
        job.assert_same_rows(&format!("select {COLUMNS} from {schema}.memories"), &expected).await;
        assert_eq!(job.count(&format!("select count(*) from {schema}._idempotency")).await, 2_101);
    }
    assert!(job.count(LEFTOVERS).await > 0);
    let spec = MoveSpec { has_switched: true, ..job.spec.clone() };
    for operation in [MoveOperation::DropProgress, MoveOperation::DropMarkers, MoveOperation::DropRetiredSchema] {
        job.agent.run_command(&spec, 16, operation, WAIT_TIMEOUT).await;
    }
    assert_eq!(job.count(LEFTOVERS).await, 0);
    delete_expired(&job.owner, &[], &[], &mut ExpiryCursors::default()).await.unwrap();
    let expired = "select count(*) from atoll.deleted_rows where deleted_at < now() - interval '30 minutes'";
    assert_eq!(job.count(expired).await, 0);
    job.agent.stop();
}

/// Shard 2 plays the dedicated shard of a namespace that returns to shard 1.
#[tokio::test(flavor = "multi_thread")]
async fn merge_unites_records_and_survives_a_rollback() {
    let fixture = WorkerFixture::new("routed-merge").await;
    let job = Job::start(&fixture, &[2, 1], vec![(1, ShardRange::initial(ShardId(1)))]).await;
    let (shared, dedicated) = (namespace_in(0..128), namespace_in(128..256));
    job.sql(&(insert("s0001_g1", &shared, 1, 10) + &insert("s0002_g1", &dedicated, 1, 10))).await;
    let record = |schema: &str, outcome: &str| {
        let key = "3f2504e0-4f89-41d3-9a0c-0305e82c3301";
        format!("insert into {schema}._idempotency (key, request_hash, outcome) values ('{key}', 'h', '{outcome}')")
    };
    job.sql(&record("s0001_g1", r#"{"a": 1}"#)).await;
    job.copy_rows().await;
    job.run(12, MoveOperation::BuildIndexes, None).await;
    job.cut_over(13).await;
    job.run(14, MoveOperation::UndoTakeOver, None).await;
    job.run(14, MoveOperation::UndoRetire, None).await;

    job.sql(&record("s0002_g1", r#"{"b": 2}"#)).await;
    job.sql("delete from s0002_g1.memories where key = '1'; update s0001_g1.memories set version = 2").await;
    let marker = job.cut_over(15).await;
    let expected = format!(
        "select {COLUMNS} from retired_3_s0001_g1.memories union all select {COLUMNS} from retired_3_s0002_g1.memories"
    );
    job.assert_same_rows(&format!("select {COLUMNS} from s0001_g3.memories"), &expected).await;
    job.assert_same_rows("select outcome from s0001_g3._idempotency", r#"select '{"a": 1, "b": 2}'::jsonb"#).await;

    // Simulate a source that was restored, and that has reused the last marker's number.
    job.sql("update atoll.move_3 set written_at = clock_timestamp()").await;
    let (code, problem) = job.agent.send_command_at(&job.spec, 15, MoveOperation::CatchUp, marker).await;
    assert!(problem.to_string().contains("has lost a marker"), "{code}: {problem}");
    job.agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_ephemeral_tables_stop_the_job_and_leftovers_are_dropped() {
    let fixture = WorkerFixture::new("routed-sentinel").await;
    let mut job = Job::start(&fixture, &[1], vec![(1, ShardRange::initial(ShardId(1)))]).await;
    job.spec.collections[0].settings.durability = Durability::Ephemeral;
    job.copy_rows().await;
    let marker = job.run(12, MoveOperation::WriteMarker, None).await["marker"].as_u64();
    job.run(12, MoveOperation::CatchUp, marker).await;

    // A crash has the same effect on an unlogged table.
    assert_eq!(job.count("select count(*) from pg_class where relname ~ '^move_' and relpersistence = 'u'").await, 1);
    job.sql("truncate atoll.move_3_sentinel").await;
    let take_over = MoveOperation::TakeOver { max_pause_ms: MAX_PAUSE_MS };
    for operation in [MoveOperation::WriteMarker, MoveOperation::CatchUp, take_over] {
        let (code, problem) = job.agent.send_command_at(&job.spec, 12, operation, marker).await;
        assert!(problem.to_string().contains("ephemeral tables"), "{operation:?}: {code}: {problem}");
    }

    // The catalog forgets the job without a cleanup, as it does after a restore.
    let mut desired = desired_state(20, vec![collection(5, "memories")], Vec::new());
    let tables = "select count(*) from pg_class where relname ~ '^move_[0-9]'";
    desired.moves = vec![job.spec.id];
    drop_finished_tables(&job.owner, &desired).await.unwrap();
    assert!(job.count(tables).await > 0);
    desired.moves.clear();
    drop_finished_tables(&job.owner, &desired).await.unwrap();
    assert_eq!(job.count(tables).await, 0);
    job.agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn large_rows_are_copied_in_small_batches() {
    let fixture = WorkerFixture::new("routed-large-rows").await;
    let job = Job::start(&fixture, &[1], vec![(1, ShardRange::initial(ShardId(1)))]).await;
    job.sql(&insert("s0001_g1", "tenant", 1, 40)).await;
    job.sql("update s0001_g1.memories set value = repeat('x', 1 << 20)").await;

    job.copy_rows().await;

    let batch_sizes = "select count(*) from s0001_g2.memories group by written";
    job.assert_same_rows(batch_sizes, "values (16), (16), (8)").await;
    job.agent.stop();
}

/// The catch-up sends a few rows as text, and more with `COPY`.
#[tokio::test(flavor = "multi_thread")]
async fn changes_of_any_size_keep_unusual_values() {
    let fixture = WorkerFixture::new("routed-values").await;
    let job = Job::start(&fixture, &[1], vec![(1, ShardRange::initial(ShardId(1)))]).await;
    job.copy_rows().await;

    for count in [1, 8, 9, 499, 500, 501, 1_000] {
        job.sql(&format!(
            r#"insert into s0001_g1.memories
                      (namespace, key, value, metadata, tags, embedding, version, created_at, updated_at)
               select '{count}', ' ("\,{{é' || n, (array['', null, 'NULL', e'\n\\N'])[n % 4 + 1],
                      '{{"a\"": [1.10, null, "\\"]}}', array['', 'NULL', '",)'],
                      case when n <> 2 then '[-0, 1e-45, 0.33333334]'::vector end, 1, clock_timestamp(), now()
                 from generate_series(1, {count}) as n"#
        ))
        .await;

        let marker = job.run(12, MoveOperation::WriteMarker, None).await["marker"].as_u64();
        job.run(12, MoveOperation::CatchUp, marker).await;

        let rows = |schema: &str| format!("select {COLUMNS}, metadata::text as json from {schema}.memories");
        job.assert_same_rows(&rows("s0001_g2"), &rows("s0001_g1")).await;
    }
    job.agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn manual_change_of_a_primary_key_reaches_the_copy() {
    let fixture = WorkerFixture::new("routed-key-change").await;
    let job = Job::start(&fixture, &[1], vec![(1, ShardRange::initial(ShardId(1)))]).await;
    job.sql(&insert("s0001_g1", "tenant", 1, 2)).await;
    job.copy_rows().await;

    job.sql("update s0001_g1.memories set key = 'renamed' where key = '1'").await;
    job.sql("update s0001_g1.memories set namespace = 'other' where key = '2'").await;
    job.cut_over(12).await;

    let expected = "values ('tenant', 'renamed'), ('other', '2')";
    job.assert_same_rows("select namespace, key from s0001_g3.memories", expected).await;
    job.agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn truncate_prevents_the_cutover_only_if_it_follows_the_first_marker() {
    let fixture = WorkerFixture::new("routed-truncate").await;
    let job = Job::start(&fixture, &[1], vec![(1, ShardRange::initial(ShardId(1)))]).await;
    let truncate = "set local session_replication_role = replica; truncate s0001_g1.memories";
    job.sql(truncate).await;
    job.copy_rows().await;
    job.run(12, MoveOperation::WriteMarker, None).await;

    job.sql(truncate).await;

    let fence = MoveOperation::Fence { max_pause_ms: MAX_PAUSE_MS };
    let (code, problem) = job.agent.send_command(&job.spec, 13, fence).await;
    assert!(problem.to_string().contains("s0001_g1.memories was truncated"), "{code}: {problem}");
    job.agent.stop();
}

/// A resharding job, and the agent that is both its source and its target.
struct Job {
    agent: RunningAgent,
    owner: PgSession,
    spec: MoveSpec,
}

impl Job {
    /// The copies have generation 2, and the targets generation 3.
    async fn start(fixture: &WorkerFixture, sources: &[u32], targets: Vec<(u32, ShardRange)>) -> Self {
        let source = |shard: &u32| MoveSource { shard: ShardId(*shard), group: GROUP, generation: Generation(1) };
        let target = |(shard, range)| MoveTarget { shard: ShardId(shard), group: GROUP, range };
        let spec = MoveSpec {
            sources: sources.iter().map(source).collect(),
            targets: targets.into_iter().map(target).collect(),
            copy_generation: Generation(2),
            target_generation: Generation(3),
            ring_shards: RING_SHARDS,
            ..move_spec(fixture, "atoll")
        };
        fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
        Self::start_agent(fixture, spec).await
    }

    async fn start_agent(fixture: &WorkerFixture, spec: MoveSpec) -> Self {
        let agent = fixture.start_agent();
        fixture.wait_until_applied(&agent, 2).await;
        Self { agent, owner: fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap(), spec }
    }

    /// Repeats a command until it is done, and returns the response.
    async fn run(&self, version: u64, operation: MoveOperation, marker: Option<u64>) -> Value {
        poll::until(&format!("{operation:?} to be done"), WAIT_TIMEOUT, async || {
            let (code, response) = self.agent.send_command_at(&self.spec, version, operation, marker).await;
            if code == 200 && response["done"] == true { Ok(response) } else { Err(format!("{code}: {response}")) }
        })
        .await
    }

    /// Prepares both sides, and completes the initial copy at version 11.
    async fn copy_rows(&self) {
        self.run(10, MoveOperation::PrepareSource, None).await;
        self.run(10, MoveOperation::CreateCopy, None).await;
        self.run(11, MoveOperation::CopyRows, None).await;
    }

    /// Performs the cutover, and returns the final marker.
    async fn cut_over(&self, version: u64) -> Option<u64> {
        let take_over = MoveOperation::TakeOver { max_pause_ms: MAX_PAUSE_MS };
        let fence = MoveOperation::Fence { max_pause_ms: MAX_PAUSE_MS };
        let marker = self.run(version, fence, None).await["marker"].as_u64();
        for marker in [None, marker] {
            let (code, response) = self.agent.send_command_at(&self.spec, version, take_over, marker).await;
            assert!(code == 200 && response["done"] == false, "the marker has not arrived: {code}: {response}");
        }
        // A new leader repeats the commands.
        for _ in 0..2 {
            for operation in [MoveOperation::CatchUp, MoveOperation::RetireSchema, take_over] {
                self.run(version, operation, marker).await;
            }
        }
        marker
    }

    async fn sql(&self, statements: &str) {
        self.owner.run("run a test's statements", statements).await.unwrap();
    }

    async fn count(&self, query: &str) -> i64 {
        self.owner.query_one("count rows", query, &[]).await.unwrap().get(0)
    }

    async fn assert_same_rows(&self, actual: &str, expected: &str) {
        for (left, right) in [(actual, expected), (expected, actual)] {
            let difference = format!("select count(*) from (({left}) except all ({right})) as difference");
            assert_eq!(self.count(&difference).await, 0, "{difference}");
        }
    }
}

/// Returns a namespace that hashes to one of these ring points of shard 1.
fn namespace_in(points: std::ops::Range<u32>) -> String {
    let ring = ShardRing::new(RING_SHARDS);
    let is_match = |name: &String| {
        let point = ring.point_of(name);
        point.origin == ShardId(1) && points.contains(&point.index)
    };
    (0..1_000).map(|number| format!("tenant-{number}")).find(is_match).unwrap()
}

/// Returns the statement that inserts entries of about 1 kB with the keys `first` to `last`.
fn insert(schema: &str, namespace: &str, first: u32, last: u32) -> String {
    format!(
        "insert into {schema}.memories (namespace, key, value, embedding, version, created_at, updated_at)
         select '{namespace}', n::text, repeat('x', 1000), array[n, 1, 2]::vector, 1, now(), now()
           from generate_series({first}, {last}) as n;"
    )
}
