-- Rejects the DDL of SQL logins before it requests a lock. `CREATE RULE`, for example, waits for
-- ACCESS EXCLUSIVE on any table before PostgreSQL checks privileges. On `pg_authid`, that wait stops
-- all new connections and the watchdog's query.
create or replace function atoll.forbid_sql_login_ddl() returns event_trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$ begin
    if session_user ~ '^atoll_sql_' then
        raise insufficient_privilege using message = 'SQL logins cannot run ' || tg_tag;
    end if;
end $$;
drop event trigger if exists atoll_sql_no_ddl;
create event trigger atoll_sql_no_ddl on ddl_command_start execute function atoll.forbid_sql_login_ddl()
