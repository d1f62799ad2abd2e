-- Adds the missing entries of one table to the namespace directory, with a loose index scan.
lock table {table} in row exclusive mode;
do $$ begin
    if (select count(*) from pg_trigger
         where tgrelid = {oid}::oid and tgrelid = {table_literal}::regclass
           and (tgname, tgenabled) in (
               ('atoll_inserted', 'O'), ('atoll_inserted_by_replication', 'R'), ('atoll_namespace_changed', 'A'))) < 3
    then
        raise exception 'the table lacks an enabled trigger of the namespace directory';
    end if;
end $$;
insert into atoll.namespaces
with recursive names as (
    select min(namespace) as name from {table}
    union all
    select (select min(namespace) from {table} where namespace > name) from names where name is not null)
select {collection}, name, {oid}::oid
  from names
 where name is not null
   and (select true from atoll.namespaces where {entry_condition} and namespace = name limit 1) is null;
