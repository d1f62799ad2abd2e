-- Creates the foreign servers and foreign tables of `atoll_link.plan` under new names, and reads from
-- every table. It locks no view, so queries continue meanwhile.
do $$
declare
    plan constant jsonb := current_setting('atoll_link.plan');
    table_schema constant text := plan ->> 'table_schema';
    vector_schema constant text := (select extnamespace::regnamespace from pg_extension where extname = 'vector');
    server record;
    source record;
    detail text;
    has_agent boolean;
begin
    execute format('create schema %I', table_schema);

    for server in
        select * from jsonb_to_recordset(plan -> 'servers') as (name text, host text, port text, database text, tls boolean)
    loop
        -- A former primary still serves reads, so `target_session_attrs` rejects standbys. Without
        -- `keep_connections`, idle sessions use none of the login's connections. A group's transaction
        -- is idle while another group is read, so the login's default timeout must not apply.
        execute format($ddl$
            create server %I foreign data wrapper postgres_fdw options (
                host %L, port %L, dbname %L, connect_timeout '10', target_session_attrs 'primary',
                keep_connections 'false', options '-c idle_in_transaction_session_timeout=0',
                use_remote_estimate 'true', fetch_size '1000', updatable 'false', truncatable 'false')
        $ddl$, server.name, server.host, server.port, server.database);

        if server.tls then
            execute format('alter server %I options (sslmode ''verify-full'')', server.name);
        end if;
        if server.tls and plan ->> 'ca_file' is not null then
            execute format('alter server %I options (sslrootcert %L)', server.name, plan ->> 'ca_file');
        end if;

        -- The handler discards the error's context, which would quote the password.
        begin
            execute format('create user mapping for current_user server %I options (user %L, password %L)',
                           server.name, plan ->> 'role', current_setting('atoll_link.password'));
        exception when others then
            raise exception using errcode = sqlstate, message = sqlerrm;
        end;

        execute format($ddl$
            create foreign table %I.%I (application_name text) server %2$I
                options (schema_name 'pg_catalog', table_name 'pg_stat_activity', use_remote_estimate 'false')
        $ddl$, table_schema, server.name);
    end loop;

    for source in
        select * from jsonb_to_recordset(plan -> 'tables')
                   as (name text, server text, "group" text, schema text, remote_table text, vector_type text)
    loop
        -- The view gives `value` this database's collation. A different one here keeps postgres_fdw from
        -- comparing values on the worker. The vector has no dimensions, so that a view can outlive its collection.
        execute format($ddl$
            create foreign table %I.%I (
                namespace text collate "C", key text collate "C", value text collate "POSIX", metadata jsonb,
                tags text[] collate "C", version bigint, created_at timestamptz, updated_at timestamptz,
                expires_at timestamptz, ttl_seconds bigint %s
            ) server %I options (schema_name %L, table_name %L)
        $ddl$, table_schema, source.name, ', embedding ' || vector_schema || '.' || quote_ident(source.vector_type),
               source.server, source.schema, source.remote_table);

        begin
            execute format('select from %I.%I limit 1', table_schema, source.name);
        exception
            when sqlclient_unable_to_establish_sqlconnection then
                get stacked diagnostics detail = pg_exception_detail;
                raise sqlclient_unable_to_establish_sqlconnection using
                    message = format('the database cannot connect to group %s: %s', source."group", detail),
                    -- libpq reports no error code for a failed connection.
                    hint = case
                        when detail ~ 'password authentication' then format(
                            'login %s has expired or was revoked, or its password is wrong; create a login with '
                            '`atoll sql grant`, and pass --login and --password-file', plan ->> 'login')
                        when detail ~ 'certificate' then
                            'copy the workers'' CA certificate to the database''s host, and pass its path there '
                            'with --worker-ca-file'
                        when detail ~ 'too many connections' then
                            'try again when fewer queries use the link'
                        else 'check `atoll doctor`, and that the database''s host can reach this address'
                    end;
            when undefined_table or invalid_schema_name or insufficient_privilege then
                raise object_not_in_prerequisite_state using
                    message = format('cannot read %s.%s on group %s: %s',
                                     source.schema, source.remote_table, source."group", sqlerrm),
                    hint = 'check `atoll doctor`, and try again';
        end;
    end loop;

    -- An agent opens its session up to 1 s after the first login was created, or after a promotion.
    for server in
        select * from jsonb_to_recordset(plan -> 'servers') as (name text, "group" text)
         where plan -> 'tables' @> jsonb_build_array(jsonb_build_object('server', name))
    loop
        execute format('select exists (select from %I.%I where application_name in (%L, %L))',
                       table_schema, server.name, plan ->> 'watchdog', plan ->> 'isolated_watchdog')
           into has_agent;

        if not has_agent then
            raise object_not_in_prerequisite_state using
                message = format('the primary of group %s has no running agent', server."group"),
                hint = 'check `atoll doctor`, and try again';
        end if;
    end loop;
end $$
