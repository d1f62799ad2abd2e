-- Removes everything that ties a recovered database to its original cluster. ROLE is the move role.
do $$
declare
    name text;
begin
    for name in select subname from pg_subscription
                 where subname ~ '^atoll_move_[0-9]+$'
                   and subdbid = (select oid from pg_database where datname = current_database())
    loop
        execute format('alter subscription %I disable', name);
        execute format('alter subscription %I set (slot_name = none)', name);
        -- During the initial copy, DROP SUBSCRIPTION would connect to the publisher and drop slots there.
        execute format('alter subscription %I connection %L', name, 'port=0 password=none');
        -- This also drops the subscription's replication origins. A base backup has no replication slots.
        execute format('drop subscription %I', name);
    end loop;
    for name in select pubname from pg_publication where pubname ~ '^atoll_move_[0-9]+$' loop
        execute format('drop publication %I', name);
    end loop;
    for name in select relname from pg_class
                 where relnamespace = to_regnamespace('atoll') and relkind = 'r'
                   and relname ~ '^move_[0-9]+(_progress|_sentinel)?$'
    loop
        execute format('drop table atoll.%I', name);
    end loop;
    -- The trigger function that limits the rate of a move's initial copy.
    for name in select oid::regproc from pg_proc where proname = '_copy_rate' loop
        execute format('drop function %s() cascade', name);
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
