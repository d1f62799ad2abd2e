-- Creates pg_stat_statements if the server has preloaded it. Its view shows every role's call and row
-- counts to any role that can reach it, so it gets a schema on which no role has privileges.
do $$
begin
    if exists (select from pg_settings where name = 'pg_stat_statements.max')
       and exists (select from pg_available_extensions where name = 'pg_stat_statements' and installed_version is null)
    then
        create schema if not exists atoll_monitoring;
        create extension pg_stat_statements schema atoll_monitoring;
    end if;
end
$$
