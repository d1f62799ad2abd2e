create table if not exists {progress} (
    source_group bigint primary key,
    -- The last marker that has arrived.
    marker bigint not null,
    snapshot text not null,
    written_at text not null,
    -- The source tables that the initial copy has not finished, and the last key that it has read from the first one.
    pending_tables text[] not null,
    last_namespace text not null default '',
    last_key text not null default ''
)
