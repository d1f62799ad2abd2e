//! Tests move commands and server states that are out of date.
//!
//! A command from an earlier phase, or from a finished move, must have no effect. A server that
//! lost the last steps of a move must not lose the shard.
//!
//! Each command carries a *phase version*, the catalog version at which the move entered its phase.
//! At the *cutover*, the source *fences* the shard (locks it against writes) and *retires* its
//! schema (renames it).
#![allow(clippy::unwrap_used)]

use crate::support::{GROUP, OTHER_GROUP, RunningAgent, WorkerFixture, collection, desired_state, move_spec};
use atoll_proto::internal::agent::DesiredState;
use atoll_proto::internal::moves::{MoveOperation, MoveSpec};
use atoll_proto::{CatalogVersion, ShardId};
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough that the fence does not expire before the next command, even on a slow machine.
const MAX_PAUSE_MS: u32 = 60_000;

#[tokio::test(flavor = "multi_thread")]
async fn stale_command_is_rejected_and_changes_nothing() {
    let fixture = WorkerFixture::new("stale-commands").await;
    let (agent, spec) = start_with_retired_schema(&fixture).await;
    let expected = [spec.retired_schema(&spec.sources[0])];
    assert_eq!(shard_schemas(&fixture).await, expected);
    assert!(has_marker_table(&fixture, &spec).await);

    for operation in [MoveOperation::UndoRetire, MoveOperation::DropRetiredSchema, MoveOperation::DropMarkers] {
        let (code, response) = agent.send_command(&spec, 19, operation).await;
        assert_eq!(code, 409, "{operation:?}: {response}");
    }
    assert_eq!(shard_schemas(&fixture).await, expected);
    assert!(has_marker_table(&fixture, &spec).await);

    // The move has finished and the shard belongs to another group. The server no longer stores the
    // move's latest phase version, but must still reject the command.
    let mut after = desired_state(30, vec![collection(5, "memories")], Vec::new());
    after.shards.retain(|shard| shard.shard != ShardId(1));
    fixture.coordinator.set_desired(after);
    fixture.wait_until_applied(&agent, 30).await;
    let (code, response) = agent.send_command(&spec, 20, MoveOperation::UndoRetire).await;
    assert_eq!(code, 409, "{response}");
    assert_eq!(shard_schemas(&fixture).await, expected);
    agent.stop();
}

/// Simulates a promoted standby that received the WAL of a cutover, but not of its rollback.
#[tokio::test(flavor = "multi_thread")]
async fn retired_schema_is_restored_without_a_command_if_shard_stays() {
    let fixture = WorkerFixture::new("restore-schema").await;
    let (agent, spec) = start_with_retired_schema(&fixture).await;
    let (retired, original) = (spec.retired_schema(&spec.sources[0]), spec.sources[0].schema());
    // The desired states date from before the fence, during the move, and (twice) after its end.
    for (version, moves, schema) in
        [(19, vec![], &retired), (25, vec![spec.id], &retired), (30, vec![], &original), (31, vec![], &original)]
    {
        fixture
            .coordinator
            .set_desired(DesiredState { moves, ..desired_state(version, vec![collection(5, "memories")], Vec::new()) });
        fixture.wait_until_applied(&agent, version).await;
        assert_eq!(shard_schemas(&fixture).await, [schema.as_str()], "at {version}");
    }
    agent.stop();
}

/// Simulates a target that was restored from a snapshot taken before the cutover.
///
/// A successful `DropProgress` lets the source drop its retired schema. The command therefore
/// fails if the target owns the shard but has no record of the cutover.
#[tokio::test(flavor = "multi_thread")]
async fn target_without_the_shard_blocks_cleanup_of_the_source() {
    let fixture = WorkerFixture::new("restored-target").await;
    let mut spec = move_spec(&fixture, "atoll");
    (spec.sources[0].group, spec.targets[0].group) = (OTHER_GROUP, GROUP);
    let before =
        DesiredState { moves: vec![spec.id], ..desired_state(25, vec![collection(5, "memories")], Vec::new()) };
    fixture.coordinator.set_desired(before.clone());
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 25).await;
    // Only the command shows that the target owns the shard.
    let switched_spec = MoveSpec { has_switched: true, ..spec.clone() };
    let (code, problem) = agent.send_command(&switched_spec, 30, MoveOperation::DropProgress).await;
    assert_eq!(code, 503, "the command is ahead of the desired state: {problem}");

    // Only the desired state shows that the target owns the shard.
    let mut switched = DesiredState { catalog_version: CatalogVersion(30), ..before };
    switched.shards[1].generation = spec.target_generation;
    fixture.coordinator.set_desired(switched);
    fixture.wait_until_applied(&agent, 30).await;
    let (code, problem) = agent.send_command(&spec, 30, MoveOperation::DropProgress).await;
    assert_eq!(code, 503, "{problem}");
    // The error quotes, in backticks, the SQL with which an operator overrides the check.
    let suggested_sql = problem["detail"].as_str().unwrap().split('`').nth(1).unwrap();
    fixture
        .owner_options()
        .connect(WAIT_TIMEOUT)
        .await
        .unwrap()
        .run("run the suggested statement", suggested_sql)
        .await
        .unwrap();
    agent.run_command(&spec, 30, MoveOperation::DropProgress, WAIT_TIMEOUT).await;
    agent.stop();
}

/// Starts the agent and advances a move until the source schema is retired. All commands have phase
/// version 20.
async fn start_with_retired_schema(fixture: &WorkerFixture) -> (RunningAgent, MoveSpec) {
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;

    let spec = move_spec(fixture, "atoll");
    for operation in
        [MoveOperation::PrepareSource, MoveOperation::Fence { max_pause_ms: MAX_PAUSE_MS }, MoveOperation::RetireSchema]
    {
        agent.run_command(&spec, 20, operation, WAIT_TIMEOUT).await;
    }
    (agent, spec)
}

async fn has_marker_table(fixture: &WorkerFixture, spec: &MoveSpec) -> bool {
    let statement = "select exists (select from pg_class where relname = $1)";
    fixture.connect_as_coordinator().await.query_one(statement, &[&spec.marker_table()]).await.unwrap().get(0)
}

/// Returns the names of the shard's schemas, whether retired or not.
async fn shard_schemas(fixture: &WorkerFixture) -> Vec<String> {
    let statement = "select nspname::text from pg_namespace where nspname like '%s0001\\_g1'";
    let rows = fixture.connect_as_coordinator().await.query(statement, &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}
