-- Upgrades a database that was created before resharding existed. Does nothing on any other.
do $$ declare records regclass; begin
    if exists (select from pg_attribute where attrelid = 'atoll.moves'::regclass and attname = 'taken_over') then
        return;
    end if;
    alter table atoll.moves add taken_over boolean not null default false,
        alter retired type text[] using array_remove(array[retired], null),
        alter retired set default '{}', alter retired set not null;
    update atoll.moves set taken_over = true where marker is not null and retired = '{}';
    for records in select oid from pg_class where relname = '_idempotency' and relkind = 'r' loop
        execute format('alter table %1$s add written xid8 not null default pg_current_xact_id();
            create index __idempotency_written on %1$s (written);
            create trigger atoll_written before insert or update on %1$s for each row
                when (new.written is distinct from pg_current_xact_id()) execute function atoll.set_written();
            alter table %1$s enable always trigger atoll_written', records);
    end loop;
end $$
