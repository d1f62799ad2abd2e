-- Counts client backends only, because background processes do not use max_connections slots.
-- Without pg_read_all_stats, backend_type and state are null for other users' sessions.
select known.state, count(a.pid)::float8 as postgres_connections
  from unnest(array['active', 'idle', 'idle in transaction', 'unknown']) as known (state)
  left join pg_stat_activity a
    on coalesce(a.backend_type = 'client backend', a.datid is not null and a.usesysid is not null)
   and known.state = case when a.state is null or a.state = 'disabled' then 'unknown'
                          when a.state like 'idle%' then left(a.state, length('idle in transaction'))
                          else 'active'
                     end
 group by 1
