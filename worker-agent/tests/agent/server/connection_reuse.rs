//! Tests that the agent reuses connections for recurring work, but only while they are responsive
//! and still lead to the current server. Also tests how lost connections are classified and logged.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state, move_spec, signal};
use atoll_agent::postgres::session::PgSession;
use atoll_agent::server::idle_connection::IdleConnection;
use atoll_agent::state::worker::ServerState;
use atoll_proto::internal::moves::MoveOperation;
use cluster_tests::support::poll;
use rustix::process::Signal;
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const STATE_COUNT: u64 = 20;

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_desired_states_reuse_connections() {
    let fixture = WorkerFixture::new("connections").await;
    let state = |version| desired_state(version, vec![collection(5, "memories")], Vec::new());
    fixture.coordinator.set_desired(state(2));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    let count_sessions = async || {
        let statement = "select sessions from pg_stat_database where datname = current_database()";
        owner.query_one("count sessions", statement, &[]).await.unwrap().get::<_, i64>(0).unsigned_abs()
    };

    let before = count_sessions().await;
    for version in 3..3 + STATE_COUNT {
        assert_eq!(agent.put_desired(&state(version)).await.0, 200);
    }
    // Allow some slack: sessions from the agent's startup may reach the statistics only now.
    let opened = count_sessions().await - before;
    assert!(opened < STATE_COUNT * 3 / 4, "{opened} connections for {STATE_COUNT} desired states");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connection_is_replaced_when_closed_hung_or_outdated() {
    let fixture = WorkerFixture::new("idle-connection").await;
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 1).await;
    let (worker, mut idle) = (fixture.worker_context(), IdleConnection::default());
    let mut next_pid = async || {
        let session = idle.take(&worker, WAIT_TIMEOUT).await.unwrap();
        backend_pid(idle.store(session)).await
    };

    let first = next_pid().await;
    assert_eq!(next_pid().await, first);

    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    owner.run("terminate the backend", &format!("select pg_terminate_backend({first}, 20000)")).await.unwrap();
    let second = next_pid().await;
    assert_ne!(second, first, "a terminated connection must be replaced");

    signal(second, Signal::STOP);
    let third = next_pid().await;
    signal(second, Signal::CONT);
    assert_ne!(third, second, "a hung connection must be replaced");

    worker.server.set(ServerState::Down { reason: "switching to a new primary endpoint".to_owned() });
    assert_ne!(next_pid().await, third, "a responsive connection must be replaced if it may lead to the old primary");
}

#[tokio::test(flavor = "multi_thread")]
async fn move_connections_are_reused_until_the_agent_loses_the_server() {
    let fixture = WorkerFixture::new("move-connection").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let (spec, owner) = (move_spec(&fixture, "atoll"), fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap());
    // Executes a command and returns the PID of the move's newest backend.
    let execute = async |operation| {
        agent.run_command(&spec, 20, operation, WAIT_TIMEOUT).await;
        let newest = "select pid from pg_stat_activity where application_name = 'atoll-move-3'
                       order by backend_start desc limit 1";
        owner.query_one("find the move's newest backend", newest, &[]).await.unwrap().get::<_, i32>(0)
    };
    execute(MoveOperation::PrepareSource).await;
    let before = execute(MoveOperation::WriteMarker).await;
    assert_eq!(execute(MoveOperation::WriteMarker).await, before);
    let move_pids = async || {
        let statement =
            "select array(select pid from pg_stat_activity where application_name = 'atoll-move-3' order by pid)";
        owner.query_one("list the move's backends", statement, &[]).await.unwrap().get::<_, Vec<i32>>(0)
    };
    let preconnected = move_pids().await;
    assert_eq!(preconnected.len(), 3, "expected the command connection and the connection pair");

    // The checksum's snapshot has its own connection, which the next command closes.
    execute(MoveOperation::ChecksumSource).await;
    execute(MoveOperation::WriteMarker).await;
    poll::until("only the reused connections to remain", WAIT_TIMEOUT, async || {
        let pids = move_pids().await;
        if pids == preconnected { Ok(()) } else { Err(format!("{pids:?} instead of {preconnected:?}")) }
    })
    .await;
    let in_transaction =
        "select from pg_stat_activity where application_name = 'atoll-move-3' and xact_start is not null";
    assert!(
        owner.query("list open transactions", in_transaction, &[]).await.unwrap().is_empty(),
        "idle move connections must not hold snapshots"
    );

    // A rollback discards the connections. The next marker opens all 3 for the next cutover attempt.
    execute(MoveOperation::UndoRetire).await;
    let after_rollback = move_pids().await;
    let before = execute(MoveOperation::WriteMarker).await;
    assert_eq!(move_pids().await.iter().filter(|pid| !after_rollback.contains(pid)).count(), 3);

    // After a disconnect, the agent may reach a different server. It must therefore replace the
    // move's connection, even though that connection still works.
    let count_ready_logs = || fixture.log().matches("PostgreSQL is ready").count();
    let ready_logs_before = count_ready_logs();
    let disconnect_agent = "select pg_terminate_backend(pid) from pg_stat_activity
                    where application_name = 'atoll-agent' and pid <> pg_backend_pid()";
    owner.run("disconnect the agent", disconnect_agent).await.unwrap();
    poll::until("the server to be ready again", WAIT_TIMEOUT, async || {
        if count_ready_logs() > ready_logs_before { Ok(()) } else { Err(fixture.log()) }
    })
    .await;
    assert_ne!(execute(MoveOperation::WriteMarker).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_reset_clears_settings_and_applies_the_new_timeout() {
    let fixture = WorkerFixture::new("session-reset").await;
    fixture.coordinator.set_desired(desired_state(2, Vec::new(), Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let mut session = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    for (timeout, expected) in [(Duration::from_secs(7), "7s on"), (Duration::ZERO, "0 on")] {
        session.run("change a setting", "set enable_sort = off").await.unwrap();
        session = session.reset(timeout).await.unwrap();
        let settings = "select current_setting('statement_timeout') || ' ' || current_setting('enable_sort')";
        assert_eq!(session.query_one("show settings", settings, &[]).await.unwrap().get::<_, &str>(0), expected);
        assert_eq!(session.statement_timeout(), timeout);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_unusable_after_termination_but_not_after_sql_error() {
    let fixture = WorkerFixture::new("terminated").await;
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 1).await;
    let session = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    for (statement, is_lost) in [("select 1 / 0", false), ("select pg_terminate_backend(pg_backend_pid())", true)] {
        assert_eq!(session.run("fail", statement).await.unwrap_err().is_connection_unusable(), is_lost, "{statement}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_during_apply_is_logged_as_error_only_if_repeated() {
    let fixture = WorkerFixture::new("apply-disconnect").await;
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 1).await;
    let terminate_on_create =
        "create function public.terminate_session() returns event_trigger language plpgsql as $$ begin
                    perform pg_terminate_backend(pg_backend_pid()), pg_sleep(10);
                end $$;
                create event trigger terminate_session on ddl_command_start when tag in ('create table')
                    execute function public.terminate_session()";
    fixture
        .owner_options()
        .connect(WAIT_TIMEOUT)
        .await
        .unwrap()
        .run("install the event trigger", terminate_on_create)
        .await
        .unwrap();
    let state = desired_state(2, vec![collection(5, "memories")], Vec::new());
    fixture.coordinator.set_desired(state.clone());
    for _ in 0..3 {
        assert_eq!(agent.put_desired(&state).await.0, 503);
    }
    poll::until("one informational log line, followed by errors", WAIT_TIMEOUT, async || {
        let log = fixture.log();
        let messages = log.lines().filter(|line| line.contains("desired state not applied"));
        let logged_as_error: Vec<bool> = messages.map(|line| line.contains("ERROR")).collect();
        if logged_as_error.starts_with(&[false, true]) && logged_as_error[1..].iter().all(|is_error| *is_error) {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await;
}

async fn backend_pid(session: &PgSession) -> u32 {
    session
        .query_one("read the backend PID", "select pg_backend_pid()", &[])
        .await
        .unwrap()
        .get::<_, i32>(0)
        .unsigned_abs()
}
