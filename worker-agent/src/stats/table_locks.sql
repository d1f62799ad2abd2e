-- Lists the sessions whose locks block statements on Atoll's tables, oldest first, with their strongest lock on each table.
-- Either the lock's mode blocks writes, or another session waits for the holder. Waits among Atoll's own sessions are normal.
with locks as materialized (
    select l.pid, l.mode, l.granted, c.oid as table_oid, format('%I.%I', n.nspname, c.relname) as table_name,
           array_position(array['AccessShareLock', 'RowShareLock', 'RowExclusiveLock', 'ShareUpdateExclusiveLock', 'ShareLock',
                                'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'], l.mode) as strength,
           a.usename, a.application_name, a.state, a.xact_start,
           coalesce(a.application_name = 'atoll' or a.usename = current_user and a.application_name like 'atoll%', false) as is_own,
           l.pid in (select pid from pg_locks where not granted and locktype in ('relation', 'transactionid', 'tuple')) as is_waiting
      from pg_locks l
      left join pg_index i on i.indexrelid = l.relation
      join pg_class c on c.oid = coalesce(i.indrelid, l.relation)
      join pg_namespace n on n.oid = c.relnamespace
      join pg_stat_activity a on a.pid = l.pid
     where l.locktype = 'relation' and l.database = (select oid from pg_database where datname = current_database())
       and (n.nspname ~ '^s[0-9]{4,}_g[0-9]+$' or n.nspname = 'atoll_reference')
)
select *
  from (select distinct on (h.table_oid, h.pid)
               h.table_name, h.mode, h.pid, coalesce(h.usename::text, 'none') as user_name,
               coalesce(h.application_name, '') as application, h.state,
               extract(epoch from clock_timestamp() - h.xact_start)::int8 as age_seconds
          from locks h
         where h.granted and coalesce(h.xact_start < clock_timestamp() - interval '2 seconds', true)
           and (h.strength >= 5 and not h.is_own
                or exists (select from locks w
                            where w.table_oid = h.table_oid and w.is_waiting and not (w.is_own and h.is_own)
                              and h.pid = any (pg_blocking_pids(w.pid))))
         order by h.table_oid, h.pid, h.strength desc nulls last) as holders
 order by age_seconds desc, table_name
 limit 10
