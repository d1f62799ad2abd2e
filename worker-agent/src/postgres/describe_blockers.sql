-- Describes the transactions that hold a lock on table $1, oldest first. $2 is the coordinators' role.
-- `is_old` is also true if the start time is hidden from this user, except for a coordinator's transaction.
-- Autovacuum has no user. It is omitted, because it yields to a waiting lock request.
select case when l.pid is null then 'a prepared transaction (see pg_prepared_xacts)'
            else concat('process ', l.pid, ' (role ', a.usename, ', application ' || nullif(a.application_name, ''),
                        ', in a transaction since ' || date_trunc('second', a.xact_start), ')') end as description,
       coalesce(a.xact_start < clock_timestamp() - interval '2 seconds', a.usename is distinct from $2::text) as is_old,
       coalesce(a.usename = current_user and a.application_name in ('atoll-agent', 'atoll-index'), false) as is_agent,
       coalesce(a.usename = $2::text, false) as is_coordinator
  from (select distinct pid
          from pg_locks
         where granted and locktype = 'relation' and relation = to_regclass($1::text)
           and database = (select oid from pg_database where datname = current_database())
           and pid is distinct from pg_backend_pid()) l
  left join pg_stat_activity a on a.pid = l.pid
 where l.pid is null or a.usename is not null
 order by a.xact_start nulls first, l.pid
