//! Rules that confine I/O, libraries, SQL and unchecked table access to certain modules.

use crate::assert_no_violations;
use crate::source::{dependencies, production_sources, word_start_offsets, workspace_root};

const COORDINATOR: &str = "coordinator/src";
const FAIRNESS: &str = "coordinator/fairness/src";
const POSTGRES: &str = "coordinator/postgres/src";
const RAFT: &str = "coordinator/raft/src";
const CLI: &str = "coordinator/cli/src";
const AGENT: &str = "worker-agent/src";

/// Names of I/O, the environment, threads and clocks.
const IMPURE: &[&str] = &["tokio", "std::fs", "std::net", "std::env", "std::thread", "Instant", "SystemTime"];

const POSTGRES_DRIVER: &[&str] = &["tokio_postgres", "deadpool_postgres", "deadpool::", "postgres_types", "pgvector::"];

/// The beginnings of string literals that are SQL statements.
const SQL_STATEMENTS: &[&str] = &[
    "\"select ",
    "\"insert into ",
    "\"update ",
    "\"delete from ",
    "\"create ",
    "\"drop ",
    "\"alter ",
    "\"begin;",
    "\"begin ",
    "\"with ",
    "\"copy ",
    "\"set ",
    "\"lock ",
    "\"truncate ",
];

/// Fails if production code under `directory` contains one of `words` outside the `allowed` files
/// and directories, which are relative to `directory`.
#[track_caller]
fn assert_confined(directory: &str, words: &[&str], allowed: &[&str]) {
    let allowed: Vec<String> = allowed.iter().map(|path| format!("{directory}/{path}")).collect();
    let missing = allowed.iter().filter(|path| !workspace_root().join(path).exists());
    let mut violations: Vec<String> = missing.map(|path| format!("{path}: is allowed but does not exist")).collect();
    for source in production_sources(directory) {
        if allowed.iter().any(|path| source.path.starts_with(path)) {
            continue;
        }
        // A quote may follow a letter, as in the raw string `r"select 1"`.
        let contains = |line: &str, word: &str| {
            if word.starts_with('"') { line.contains(word) } else { word_start_offsets(line, word).next().is_some() }
        };
        let line = source.code.lines().find(|line| words.iter().any(|word| contains(line, word)));
        violations.extend(line.map(|line| format!("{}: {}", source.path, line.trim())));
    }
    assert_no_violations(&format!("in {directory}, only {allowed:?} may use {words:?}"), &violations);
}

#[test]
fn index_library_has_no_clock_and_only_its_store_does_io() {
    // The merge policy receives the time as a value.
    assert_confined("worker-agent/index/src", IMPURE, &["storage/store.rs", "storage/merge.rs"]);
    assert_confined("worker-agent/index/src", &["std::fs"], &["storage/store.rs"]);
    assert_confined("worker-agent/index/src", &["tokio", "std::thread", "SystemTime::now", "Instant::now"], &[]);
    assert_confined("text/src", IMPURE, &[]);
}

#[test]
fn core_has_no_io_clock_or_randomness() {
    assert_confined("coordinator/core/src", IMPURE, &[]);
    assert_confined("coordinator/core/src", &["rand::"], &[]);
    let forbidden = ["tokio", "rand", "reqwest", "hyper", "axum", "tokio-postgres"];
    let mut violations = dependencies("coordinator/core");
    violations.retain(|name| forbidden.contains(&name.as_str()));
    assert_no_violations("atoll-core must not depend on these crates", &violations);
}

#[test]
fn libraries_are_used_only_by_their_modules() {
    assert_confined(COORDINATOR, &["axum::", "axum_"], &["http/"]);
    assert_confined(COORDINATOR, &["redis::"], &["cache/shared/connection.rs"]);
    assert_confined(COORDINATOR, &["openraft::"], &[]);
    assert_confined(COORDINATOR, &["opentelemetry", "tracing_opentelemetry"], &["traces/"]);
    assert_confined(COORDINATOR, POSTGRES_DRIVER, &[]);
    assert_confined(POSTGRES, &["openraft::"], &[]);
    assert_confined(FAIRNESS, &["openraft::"], &[]);
    assert_confined(FAIRNESS, POSTGRES_DRIVER, &[]);
    for library in [FAIRNESS, POSTGRES, RAFT] {
        assert_confined(library, &["axum::", "axum_", "redis::", "opentelemetry", "tracing_opentelemetry"], &[]);
    }
    assert_confined(RAFT, POSTGRES_DRIVER, &[]);
    assert_confined(CLI, &["axum::", "axum_", "redis::", "openraft::"], &[]);
    assert_confined(
        CLI,
        POSTGRES_DRIVER,
        &[
            "commands/postgres.rs",
            "commands/data/follow/source/",
            "commands/data/import/postgres.rs",
            "commands/sql/link/transaction.rs",
        ],
    );
    assert_confined(AGENT, &["axum"], &["http/"]);
    assert_confined(AGENT, POSTGRES_DRIVER, &["postgres/"]);
}

#[test]
fn sql_is_written_only_in_database_modules() {
    assert_confined(COORDINATOR, SQL_STATEMENTS, &[]);
    assert_confined(FAIRNESS, SQL_STATEMENTS, &[]);
    assert_confined(RAFT, SQL_STATEMENTS, &[]);
    assert_confined(
        CLI,
        SQL_STATEMENTS,
        &[
            "commands/postgres.rs",
            "commands/data/follow/source/",
            "commands/data/import/postgres.rs",
            "commands/sql/link/transaction.rs",
        ],
    );
    assert_confined(
        AGENT,
        SQL_STATEMENTS,
        &[
            "postgres/",
            "archive/sql.rs",
            "indexes/hnsw/sql/",
            "indexes/segments/change_feed/",
            "moves/sql/",
            "replication/replica/",
            "restore/sql/",
            "schema/access/sql/",
            "schema/sql/",
            "server/",
            "stats/",
        ],
    );
}

/// Requests get their routes from `CollectionScope`, which checks the API key's grant (the
/// namespaces that it may access). Code that bypasses this check must be listed here, and must not
/// act for a request that was not authorized.
///
/// The search is textual, and relies on the convention that a `RoutingTable` is named `routing`.
#[test]
fn only_listed_modules_bypass_the_grant_check() {
    let may_grant_everything = [
        "auth/",
        // Looks up the new location of a table that the request was already authorized for.
        "routing/scope.rs",
        // Background tasks, which serve no request.
        "control/reembed/driver.rs",
        "write/reference/repair.rs",
    ];
    assert_confined(COORDINATOR, &["NamespaceGrant::unrestricted"], &may_grant_everything);
    for library in [FAIRNESS, POSTGRES, RAFT] {
        assert_confined(library, &["NamespaceGrant::unrestricted"], &[]);
    }

    let may_read_routes = [
        "routing/scope.rs",
        // Writes all copies of a reference collection, after the first one passed the check.
        "write/reference/mod.rs",
        "write/reference/repair.rs",
        // Report on shards in findings, admin responses and metrics.
        "control/diagnostics.rs",
        "http/routes/admin/cluster.rs",
        "http/routes/admin/groups.rs",
        "http/routes/service.rs",
        // Checks the grant itself, and returns only addresses.
        "http/routes/admin/sql.rs",
    ];
    let route_lookups = ["routing.route(", "routing.reference(", "reference_copies(", "routing.shards("];
    assert_confined(COORDINATOR, &route_lookups, &may_read_routes);
    for library in [FAIRNESS, POSTGRES, RAFT] {
        assert_confined(library, &route_lookups, &[]);
    }
}
