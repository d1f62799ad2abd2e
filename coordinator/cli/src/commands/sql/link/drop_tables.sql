-- Drops the foreign tables and foreign servers that `_link` names. It never drops a user's dependent objects.
do $$
declare
    old_schema constant text := (select table_schema from _link);
    object_name text;
begin
    if old_schema is null then
        return;
    end if;

    for object_name in
        select c.oid::regclass
          from pg_class c
          join pg_namespace n on n.oid = c.relnamespace
         where n.nspname = old_schema and c.relkind = 'f'
    loop
        execute format('drop foreign table %s', object_name);
    end loop;

    for object_name in select srvname from pg_foreign_server where starts_with(srvname, old_schema || '_') loop
        execute format('drop user mapping if exists for current_user server %1$I; drop server %1$I', object_name);
    end loop;

    execute format('drop schema if exists %I', old_schema);
end $$
