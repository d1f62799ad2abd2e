-- Lists the tables whose comment starts with $1, and the dropped tables that still have a mark in the directory.
with recursive collections as (
    select min(collection) as name from atoll.namespaces
    union all
    select (select min(collection) from atoll.namespaces where collection > name) from collections where name is not null),
marks as (
    select mark.*
      from collections, lateral (
          select collection, table_oid::oid, trigger_xmins
            from atoll.namespaces where collection = name and namespace is null offset 0) as mark),
ours as (
    select c.oid, n.nspname, c.relname, array(
               select xmin from pg_trigger
                where tgrelid = c.oid
                  and tgname in ('atoll_inserted', 'atoll_inserted_by_replication', 'atoll_namespace_changed')
                order by tgname) as trigger_xmins
      from pg_description d
      join pg_class c on c.oid = d.objoid and c.relkind = 'r'
      join pg_namespace n on n.oid = c.relnamespace
     where d.classoid = 'pg_class'::regclass and d.objsubid = 0 and starts_with(d.description, $1))
select coalesce(ours.oid, marks.table_oid)::bigint as oid,
       nspname::text as schema,
       coalesce(relname::text, marks.collection) as collection,
       (marks.trigger_xmins = ours.trigger_xmins) is true as is_covered,
       coalesce(pg_stat_get_tuples_deleted(ours.oid), 0) as deleted_rows
  from ours
  full join marks on marks.table_oid = ours.oid and marks.collection = ours.relname::text
