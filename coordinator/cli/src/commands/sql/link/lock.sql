-- Begins a change to the link in the schema `atoll_link.schema`. Waits for other changes, and assumes
-- the role that owns the link, because a view reads with its owner's user mapping.
do $$
declare
    link_schema constant text := current_setting('atoll_link.schema');
    link_owner name;
begin
    if current_setting('server_version_num')::int < 140000 then
        raise feature_not_supported using
            message = 'a link needs PostgreSQL 14 or newer',
            hint = 'upgrade this server, or pass the URL of another one';
    end if;

    -- Queries wait behind a lock request on a view. This timeout is also below the default deadlock_timeout.
    perform set_config('lock_timeout', '500ms', true);
    perform pg_advisory_xact_lock(hashtextextended('atoll link ' || link_schema, 0));

    if not exists (select from pg_namespace where nspname = link_schema) then
        return;
    end if;

    select pg_get_userbyid(c.relowner) into link_owner
      from pg_class c
      join pg_namespace n on n.oid = c.relnamespace
     where n.nspname = link_schema and c.relname = '_link';

    if not found then
        raise duplicate_schema using
            message = format('schema %I exists and is not a link', link_schema),
            hint = 'choose another name with --schema';
    end if;
    if not pg_has_role(link_owner, 'member') then
        raise insufficient_privilege using
            message = format('the link in schema %I belongs to role %I', link_schema, link_owner),
            hint = 'connect as that role, or choose another name with --schema';
    end if;

    perform set_config('role', link_owner, true);
end $$
