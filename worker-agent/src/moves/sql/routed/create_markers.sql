-- `snapshot` is a pg_snapshot. `exported_as` is its name for SET TRANSACTION SNAPSHOT, if it was exported.
create table if not exists {markers} (
    marker bigint primary key,
    snapshot text not null,
    exported_as text,
    timeline text not null,
    lsn pg_lsn not null default pg_current_wal_lsn(),
    written_at timestamptz not null default clock_timestamp()
);
