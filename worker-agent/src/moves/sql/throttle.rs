//! Rate-limits a move's initial copy, to leave disk and network bandwidth for other work.
//!
//! PostgreSQL has no such setting, so a row trigger on the copy's tables sleeps whenever the bytes
//! received exceed the rate. The trigger sleeps only during COPY, because streamed changes must
//! keep up with the source. It is dropped before the indexes are built.

use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::moves::MoveSpec;
use postgres_protocol::escape::escape_identifier;

const TRIGGER_NAME: &str = "_copy_rate";

/// Returns the statements that install the trigger, or an empty string if `bytes_per_second` is 0.
/// Run them in the transaction that creates the tables, so that no table is filled without the
/// limit.
pub(super) fn create_statements(spec: &MoveSpec, schema: &str, bytes_per_second: u64) -> String {
    if bytes_per_second == 0 {
        return String::new();
    }

    let name = escape_identifier(TRIGGER_NAME);
    let function = qualified(schema, TRIGGER_NAME);
    // PostgreSQL copies each table in a single session, so session settings can carry the trigger's
    // state between rows. The trigger checks the rate once per 256 KiB.
    let mut statements = format!(
        "create function {function}() returns trigger language plpgsql as $$
         declare
             bytes bigint := coalesce(nullif(current_setting('atoll.copied', true), '')::bigint, 0) + pg_column_size(new);
             began double precision := nullif(current_setting('atoll.copy_began', true), '')::double precision;
             due double precision;
         begin
             if began is null then
                 began := extract(epoch from clock_timestamp());
                 perform set_config('atoll.copy_began', began::text, false);
             end if;
             if bytes / 262144 > (bytes - pg_column_size(new)) / 262144 then
                 due := began + bytes / {bytes_per_second}.0 - extract(epoch from clock_timestamp());
                 if due > 0 and exists (select from pg_stat_progress_copy where pid = pg_backend_pid()) then
                     perform pg_sleep(due);
                 end if;
             end if;
             perform set_config('atoll.copied', bytes::text, false);
             return new;
         end $$;\n"
    );

    for collection in spec.copied_collections() {
        let table = qualified(schema, collection.name.as_str());
        statements.push_str(&format!(
            "create trigger {name} before insert on {table} for each row execute function {function}();\n\
             alter table {table} enable always trigger {name};\n"
        ));
    }
    statements
}

/// Drops the trigger function and its triggers, if they exist.
pub(super) async fn remove(session: &PgSession, schema: &str) -> Result<(), PgError> {
    let statement = format!("drop function if exists {}() cascade", qualified(schema, TRIGGER_NAME));
    session.run("remove a copy's rate limit", &statement).await
}
