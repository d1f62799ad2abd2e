-- Removes everything that ties a recovered database to its original cluster. ROLE is the move role.
do $$
declare
    name text;
begin
    for name in select relname from pg_class
                 where relnamespace = to_regnamespace('atoll') and relkind = 'r'
                   and relname ~ '^move_[0-9]+(_progress|_sentinel)?$'
    loop
        execute format('drop table atoll.%I', name);
    end loop;
    -- The comment marks a schema as a move's copy, which a later move with the same ID would drop.
    for name in select nspname from pg_namespace where obj_description(oid, 'pg_namespace') ~ '^atoll move [0-9]+$' loop
        execute format('comment on schema %I is null', name);
    end loop;
    for name in select relname from pg_class
                 where relnamespace = to_regnamespace('atoll') and relkind = 'r'
                   and relname in ('applied', 'catalog', 'generation', 'moves', 'worker')
    loop
        execute format('delete from atoll.%I', name);
    end loop;
    -- The role owns nothing, so this only revokes its privileges.
    if to_regrole('ROLE') is not null then
        drop owned by ROLE;
    end if;
end $$;
-- An administrator's subscription would consume the slot that the original server uses. ALTER SUBSCRIPTION reaches
-- only the current database.
update pg_subscription set subenabled = false where subenabled;
