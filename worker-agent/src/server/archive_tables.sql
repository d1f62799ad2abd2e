-- The table of a server that archives its WAL. Only the agent's role can read it.
create table if not exists atoll.catalog (
    only_row boolean primary key default true check (only_row),
    version bigint not null,
    catalog text not null
);
comment on table atoll.catalog is 'copy of the catalog for point-in-time recovery; maintained by atoll-agent';
