-- Lists the tables of collections. The query reads only catalogs, so a locked table does not block it.
select c.oid, n.nspname::text as schema, c.relname::text as name, d.description as comment,
       c.relpersistence = 'p' as is_logged, c.relfilenode as filenode,
       -- Disabling and enabling the trigger changes its xmin.
       (select t.xmin::text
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
