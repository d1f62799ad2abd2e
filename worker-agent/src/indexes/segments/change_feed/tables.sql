-- Lists the tables of collections. The query reads only catalogs, so a locked table does not block it.
select c.oid, n.nspname::text as schema, c.relname::text as name, d.description as comment,
       c.relpersistence = 'p' as is_logged, c.relfilenode as filenode,
       -- Disabling and enabling a trigger changes its xmin. The inner query covers those that record deletes.
       (select concat_ws(',', t.xmin, (
                   select string_agg(other.xmin::text, ',' order by other.tgname)
                     from pg_trigger other
                    where other.tgrelid = c.oid
                      and other.tgname in ('atoll_deleted', 'atoll_deleted_by_replication', 'atoll_key_changed',
                                           'atoll_truncated')))
          from pg_trigger t
         where t.tgrelid = c.oid and t.tgname = 'atoll_written' and t.tgenabled = 'A'
           and (c.relpersistence = 'p' or not pg_is_in_recovery())
           and exists (select
                         from pg_index x
                         join pg_class i on i.oid = x.indexrelid
                        where x.indrelid = c.oid and x.indisvalid and i.relname::text = '_' || c.relname || '_written')
       ) as trigger_version
  from pg_namespace n
  join pg_class c on c.relnamespace = n.oid and c.relkind = 'r'
  join pg_description d on d.objoid = c.oid and d.classoid = 'pg_class'::regclass and d.objsubid = 0
 where n.nspname ~ '^(retired_[0-9]+_)?s[0-9]{4,}_g[0-9]+$' or n.nspname = 'atoll_reference'
