//! Tests that move commands commit durably even if the database has `synchronous_commit = off`. The
//! leader does not repeat a command that was reported as done, so a crash must not undo it.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state, move_spec};
use atoll_proto::internal::moves::MoveOperation;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough that the fence (the move's write lock) does not expire before the next command, even
/// on a slow machine.
const MAX_PAUSE_MS: u32 = 60_000;
/// Makes commits asynchronous by default, and records the `synchronous_commit` value in effect for
/// the marker table's creation and drop, and for each schema rename.
const RECORD_COMMIT_MODES: &str = "
    alter database atoll set synchronous_commit = off;
    create table public.changes (number serial, change text);
    create function public.note_change() returns event_trigger language plpgsql as $$ begin
        insert into public.changes (change) values (lower(tg_tag) || ': ' || current_setting('synchronous_commit'));
    end $$;
    create event trigger note_change on ddl_command_end
        when tag in ('create table', 'alter schema') execute function public.note_change();
    create event trigger note_drop on sql_drop when tag in ('drop table') execute function public.note_change()";

#[tokio::test(flavor = "multi_thread")]
async fn source_commands_commit_synchronously_despite_database_default() {
    let fixture = WorkerFixture::new("durable-commands").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    owner.run("install the event trigger", RECORD_COMMIT_MODES).await.unwrap();

    let (spec, fence) = (move_spec(&fixture, "atoll"), MoveOperation::Fence { max_pause_ms: MAX_PAUSE_MS });
    for operation in [
        MoveOperation::PrepareSource,
        fence,
        MoveOperation::RetireSchema,
        MoveOperation::UndoRetire,
        MoveOperation::DropMarkers,
    ] {
        agent.run_command(&spec, 20, operation, WAIT_TIMEOUT).await;
    }
    let changes = owner.query("list changes", "select change from public.changes order by number", &[]).await.unwrap();
    let changes: Vec<&str> = changes.iter().map(|row| row.get(0)).collect();
    assert_eq!(changes, ["create table: on", "alter schema: on", "alter schema: on", "drop table: on"]);
    agent.stop();
}
