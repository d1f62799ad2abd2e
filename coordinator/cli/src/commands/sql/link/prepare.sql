-- Creates the extensions in `atoll_link.extensions`, checks the role's privileges, and creates the link's
-- schema if it does not exist.
do $$
declare
    link_schema constant text := current_setting('atoll_link.schema');
    extension_name text;
begin
    foreach extension_name in array string_to_array(current_setting('atoll_link.extensions'), ',') loop
        continue when exists (select from pg_extension where extname = extension_name);

        if not exists (select from pg_available_extensions where name = extension_name) then
            raise undefined_file using
                message = format('the server does not have the extension %s', extension_name),
                hint = case extension_name
                    when 'vector' then format('install pgvector on that server, for example the package postgresql-%s-pgvector',
                                              current_setting('server_version_num')::int / 10000)
                    else 'install PostgreSQL''s contrib modules on that server, or pass the URL of another one'
                end;
        end if;

        begin
            execute format('create extension %I', extension_name);
        exception when insufficient_privilege then
            raise insufficient_privilege using
                message = format('role %I may not create the extension %s', current_user, extension_name),
                hint = format('run this as a superuser in database %I: create extension %I',
                              current_database(), extension_name);
        end;
    end loop;

    if not has_foreign_data_wrapper_privilege('postgres_fdw', 'usage') then
        raise insufficient_privilege using
            message = format('role %I may not use postgres_fdw', current_user),
            hint = format('run this as a superuser in database %I: grant usage on foreign data wrapper postgres_fdw to %I',
                          current_database(), current_user);
    end if;
    if not has_database_privilege(current_database(), 'create') then
        raise insufficient_privilege using
            message = format('role %I may not create schemas', current_user),
            hint = format('run this as the database''s owner: grant create on database %I to %I',
                          current_database(), current_user);
    end if;

    if exists (select from pg_namespace where nspname = link_schema) then
        return;
    end if;

    -- Collection names start with a letter, so these names cannot collide with a view.
    execute format($ddl$
        create schema %1$I;
        comment on schema %1$I is 'Atoll collections; refresh with `atoll sql link`';

        create table %1$I._link (
            -- The schema of the foreign tables. The foreign servers' names start with it.
            table_schema text,
            views text[] not null default '{}',
            login text,
            ca_file text
        );
        insert into %1$I._link default values;

        create function %1$I._fail(message text) returns boolean language plpgsql as $body$
        begin
            raise object_not_in_prerequisite_state using message = message;
        end $body$;
        grant execute on function %1$I._fail to public
    $ddl$, link_schema);
end $$
