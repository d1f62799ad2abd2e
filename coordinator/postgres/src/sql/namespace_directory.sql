-- The rows have 3 kinds: 'tables' has the OID of each table in the schemas $2, in their order, or 0 if it is
-- missing. 'covered' has the tables whose namespaces are all recorded. 'name' has the tables of one namespace.
select 'tables', '', array(
    select coalesce(to_regclass(quote_ident(schema) || '.' || quote_ident($1))::oid, 0)
      from unnest($2::text[]) as schema)
union all
select 'covered', '', array(
    select table_oid::oid
      from atoll.namespaces
     where collection = $1 and namespace is null
       and trigger_xmins = array(
           select xmin from pg_trigger
            where tgrelid = table_oid
              and tgname in ('atoll_inserted', 'atoll_inserted_by_replication', 'atoll_namespace_changed')
            order by tgname))
union all
(select 'name', namespace, array_agg(table_oid::oid)
   from atoll.namespaces
  where collection = $1 and namespace >= $3 and namespace < $4
  group by namespace
  order by namespace
  limit $5)
