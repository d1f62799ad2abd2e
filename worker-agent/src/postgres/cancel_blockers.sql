-- Among the sessions that hold a lock on table $1, cancels the agent's and terminates those of role $2. If $3 is
-- true, it terminates all others too, as far as the agent's role may.
-- A backend that is blocked on sending to its client ignores a cancel request, so it must be terminated.
select case when agent.is_own then pg_cancel_backend(a.pid) else pg_terminate_backend(a.pid) end
  from pg_stat_activity a,
       lateral (select a.usename = current_user and a.application_name in ('atoll-agent', 'atoll-index')) as agent (is_own)
 where a.pid <> pg_backend_pid()
   and (a.usename = $2::text or agent.is_own or $3::boolean and a.usename is not null)
   and exists (select
                 from pg_locks l
                where l.pid = a.pid and l.granted and l.locktype = 'relation' and l.relation = to_regclass($1::text)
                  and l.database = (select oid from pg_database where datname = current_database()))
