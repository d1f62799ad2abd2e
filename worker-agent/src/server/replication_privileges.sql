-- Grants what a standby needs on its primary: the generation records, to compare WAL histories, and
-- the file access functions that pg_rewind uses.
create table if not exists atoll.generation (
    generation bigint primary key,
    timeline integer not null,
    recorded_at timestamptz not null default now()
);
comment on table atoll.generation is 'generations in this WAL history and their timelines; maintained by atoll-agent';
grant connect on database DATABASE to ROLE;
grant usage on schema atoll to ROLE;
grant select on atoll.generation to ROLE;
grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text),
    pg_read_binary_file(text, bigint, bigint, boolean) to ROLE;
