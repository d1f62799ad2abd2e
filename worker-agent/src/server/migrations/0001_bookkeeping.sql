create schema if not exists atoll;
create table if not exists atoll.migrations (
    version integer primary key,
    -- An agent can use this database if it knows the migration with this version.
    min_agent_version integer not null,
    release text not null,
    applied_at timestamptz not null default now()
);
comment on table atoll.migrations is 'schema migrations that were applied; maintained by atoll-agent';
create table if not exists atoll.applied (
    only_row boolean primary key default true check (only_row),
    cluster_id text not null,
    begun bigint not null,
    applied bigint,
    created_through bigint not null default 0,
    changed_at timestamptz not null default now()
);
create table if not exists atoll.moves (
    move_id bigint primary key,
    phase_version bigint not null,
    -- The original names of the retired schemas, and the marker that was written under their fence.
    retired text[] not null default '{}',
    marker bigint,
    -- A server of a resharding job can both retire schemas and take over copies.
    taken_over boolean not null default false,
    changed_at timestamptz not null default now()
);
create table if not exists atoll.worker (
    only_row boolean primary key default true check (only_row),
    uid text not null
);
create table if not exists atoll.known_standbys (
    -- A failover exchanges the roles, and so the standbys' slots.
    timeline text,
    -- The replication slot, or else the connection.
    standby text,
    application_name text,
    primary key (timeline, standby)
);
comment on table atoll.known_standbys is 'moves wait for these standbys; delete the rows only while all are connected';
-- Only the agent's role can read this table, which has the digests of API keys.
create table if not exists atoll.catalog (
    only_row boolean primary key default true check (only_row),
    version bigint not null,
    catalog text not null
);
comment on table atoll.catalog is 'copy of the catalog for recovery; maintained by atoll-agent';
comment on table atoll.worker is 'UID of the worker that owns this external database; maintained by atoll-agent';
comment on table atoll.moves is 'latest command, retired schemas and takeover of each move; maintained by atoll-agent';
comment on table atoll.applied is 'catalog version applied to this server; maintained by atoll-agent';

-- Change tracking for the agents' indexes and moves. See docs/explanation/indexes.md.
create table if not exists atoll.index_markers (
    epoch bigint primary key,
    sequence bigint not null,
    written xid8 not null,
    written_at timestamptz not null
);
comment on table atoll.index_markers is 'commits that prove which saved indexes fit this server; maintained by atoll-agent';
create table if not exists atoll.purged_tombstones (
    table_oid oid primary key,
    newest_deleter xid8 not null,
    purged_by xid8 not null default pg_current_xact_id()
);
comment on table atoll.purged_tombstones is 'newest transaction whose rows were purged from deleted_rows, by table';
create table if not exists atoll.deleted_rows (
    table_oid oid not null,
    namespace text collate "C" not null,
    key text collate "C" not null,
    written xid8 not null default pg_current_xact_id(),
    deleted_at timestamptz not null default now()
);
create index if not exists deleted_rows_written on atoll.deleted_rows (table_oid, written);
create index if not exists deleted_rows_deleted_at on atoll.deleted_rows (deleted_at);
comment on table atoll.deleted_rows is 'keys of recently deleted entries, which agents remove from their indexes';
-- Truncating the file would lock out writers, and cancel reads on standbys.
create table if not exists atoll.changed_tables (
    table_oid oid not null,
    written xid8 not null default pg_current_xact_id()
) with (vacuum_truncate = false);
create index if not exists changed_tables_written on atoll.changed_tables (written);
comment on table atoll.changed_tables is 'tables that recent transactions wrote, so that agents can skip the others';

create or replace function atoll.set_written() returns trigger language plpgsql as $$
begin
    new.written := pg_catalog.pg_current_xact_id();
    return new;
end $$;

-- Like set_written, but also records the table. The setting avoids a record for each row, and a rollback resets it.
create or replace function atoll.record_write() returns trigger language plpgsql
    security definer set search_path = pg_catalog, pg_temp as $$
begin
    if current_setting('atoll.recorded_table', true) is distinct from tg_relid::text then
        insert into atoll.changed_tables (table_oid) values (set_config('atoll.recorded_table', tg_relid::text, true)::oid);
    end if;
    new.written := pg_current_xact_id();
    return new;
end $$;
revoke all on function atoll.record_write() from public;

create or replace function atoll.record_deletes() returns trigger language plpgsql
    security definer set search_path = pg_catalog, pg_temp as $$
begin
    if tg_level = 'ROW' then
        insert into atoll.deleted_rows (table_oid, namespace, key) values (tg_relid, old.namespace, old.key);
    -- TTL expiry sets this if nothing would read the tombstones.
    elsif current_setting('atoll.skip_tombstones', true) is distinct from 'true' then
        insert into atoll.deleted_rows (table_oid, namespace, key) select tg_relid, namespace, key from old_rows;
    end if;
    if found and current_setting('atoll.recorded_table', true) is distinct from tg_relid::text then
        insert into atoll.changed_tables (table_oid) values (set_config('atoll.recorded_table', tg_relid::text, true)::oid);
    end if;
    return null;
end $$;
revoke all on function atoll.record_deletes() from public;

-- A TRUNCATE counts as a delete whose tombstones are purged at once.
create or replace function atoll.record_truncate() returns trigger language plpgsql
    security definer set search_path = pg_catalog, pg_temp as $$
begin
    insert into atoll.purged_tombstones as purged (table_oid, newest_deleter) values (tg_relid, pg_current_xact_id())
        on conflict (table_oid) do update
        set purged_by = excluded.purged_by, newest_deleter = greatest(purged.newest_deleter, excluded.newest_deleter);
    insert into atoll.changed_tables (table_oid) values (tg_relid);
    return null;
end $$;
revoke all on function atoll.record_truncate() from public;

-- Returns true if deleted_rows may lack a delete that an index has not applied. The index covers the
-- transactions below cursor_xmax that are not in cursor_in_progress.
create or replace function atoll.has_unrecorded_deletes(relation oid, cursor_xmax xid8, cursor_in_progress xid8[])
    returns boolean language plpgsql stable security definer set search_path = pg_catalog, pg_temp as $$
begin
    return exists (
        select
          from atoll.purged_tombstones
         where table_oid = relation
           -- An index has already dealt with a purge that its cursor covers.
           and (purged_by >= cursor_xmax or purged_by = any (cursor_in_progress))
           -- A restored dump can bring IDs from another server.
           and purged_by < pg_snapshot_xmax(pg_current_snapshot())
           -- A transaction that is still running has had no tombstone purged.
           and (newest_deleter >= cursor_xmax or exists (
               select
                 from unnest(cursor_in_progress) as uncovered
                where uncovered <= newest_deleter and pg_visible_in_snapshot(uncovered, pg_current_snapshot())
           ))
    );
end $$;
grant execute on function atoll.has_unrecorded_deletes to public;

create or replace function atoll.reject_truncate() returns trigger language plpgsql as $$
begin
    raise exception 'cannot truncate %.%, because Atoll manages it', tg_table_schema, tg_table_name
        using errcode = 'object_not_in_prerequisite_state',
              hint = 'Delete the entries or drop the collection through the API.';
end $$;

-- The namespace directory. See docs/explanation/namespace-directory.md.
create table if not exists atoll.namespaces (
    collection text collate "C" not null,
    -- NULL marks a table whose namespaces are all recorded.
    namespace text collate "C",
    -- A dump stores this type as a name, so a restore keeps the rows valid.
    table_oid regclass not null,
    -- A mark is valid only while the triggers that add entries have these row versions in pg_trigger.
    trigger_xmins xid[]
);
-- The index is not unique, so that writers never wait for each other.
create index if not exists namespaces_name on atoll.namespaces (collection, namespace, table_oid);
comment on table atoll.namespaces is 'the tables that may hold each namespace; maintained by triggers and atoll-agent';

-- Records the namespaces of new rows. All tables share this function's cached plans.
create or replace function atoll.record_namespaces(relation oid, table_name text, names text[]) returns void
    language plpgsql set enable_seqscan = off set plan_cache_mode = force_generic_plan as $$
declare
    -- The agent prunes a table's entries under this lock, and an older snapshot may show a pruned entry.
    may_reuse_entry constant boolean := current_setting('transaction_isolation') = 'read committed'
        and pg_try_advisory_xact_lock_shared(1635020654, relation::integer);
    new_name text;
begin
    foreach new_name in array names loop
        continue when may_reuse_entry and exists (
            select from atoll.namespaces
             where collection = table_name and namespace = new_name and table_oid = relation);
        insert into atoll.namespaces values (table_name, new_name, relation);
    end loop;
end $$;
revoke all on function atoll.record_namespaces from public;

create or replace function atoll.record_inserts() returns trigger language plpgsql
    security definer set search_path = pg_catalog, pg_temp as $$
declare
    names text[];
begin
    if tg_level = 'ROW' then
        names := array[new.namespace];
    else
        select array_agg(distinct namespace) into names from new_rows;
    end if;

    if names is not null then
        perform atoll.record_namespaces(tg_relid, tg_table_name::text collate "default", names collate "default");
    end if;
    return null;
end $$;
revoke all on function atoll.record_inserts() from public;

-- Repeats a write in the new table of a re-embedding job, without the vector. The arguments are that table's name and
-- comment, and whether this table has vectors. The digest 0 marks a text to embed, and 1 a vector that would be lost.
create or replace function atoll.mirror_row() returns trigger language plpgsql
    security definer set search_path = pg_catalog, pg_temp as $$
declare
    target constant text := format('%I.%I', tg_table_schema, tg_argv[0]);
    digest bigint;
begin
    if obj_description(to_regclass(target), 'pg_class') is distinct from tg_argv[1] then
        return null;
    end if;

    if tg_op = 'DELETE' or tg_op = 'UPDATE' and (old.namespace <> new.namespace or old.key <> new.key) then
        execute format('delete from %s where namespace = $1 and key = $2', target) using old.namespace, old.key;
    end if;
    if tg_op = 'DELETE' then
        return null;
    end if;

    -- A text of only Unicode white space gets no vector.
    if new.value ~ '[^\u0009-\u000d \u0085\u00a0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000]' then
        digest := 0;
    elsif tg_argv[2]::boolean then
        digest := case when new.embedding is not null then 1 end;
    end if;

    execute format($sql$
        insert into %s as e
               (namespace, key, value, metadata, tags, version, created_at, updated_at, expires_at, ttl_seconds,
                embedding_digest)
        values ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)
            on conflict (namespace, key) do update
           set (value, metadata, tags, version, created_at, updated_at, expires_at, ttl_seconds)
               = ($3, $4, $5, $6, $7, $8, $9, $10),
               embedding = case when e.value = $3 then e.embedding end,
               embedding_digest = case when e.value = $3 and e.embedding is not null then e.embedding_digest else $11 end
    $sql$, target)
    using new.namespace, new.key, new.value, new.metadata, new.tags, new.version, new.created_at, new.updated_at,
          new.expires_at, new.ttl_seconds, digest;
    return null;
end $$;
revoke all on function atoll.mirror_row() from public;

-- Rejects a write to the new table of a re-embedding job while the old table exists. The arguments are the old table's
-- name and comment. Coordinators retry after this error code.
create or replace function atoll.guard_mirror() returns trigger language plpgsql
    set search_path = pg_catalog, pg_temp as $$
begin
    if obj_description(to_regclass(format('%I.%I', tg_table_schema, tg_argv[0])), 'pg_class') = tg_argv[1] then
        raise undefined_table using message = format('table %I still mirrors %I', tg_table_name, tg_argv[0]);
    end if;
    return null;
end $$;
