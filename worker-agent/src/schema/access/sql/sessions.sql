-- Lists the sessions of SQL logins, each with the reason to terminate it, or NULL. $1 is the pattern
-- of the logins' role names, $2 the limit of sessions, and $3 the limit of a transaction's seconds.
-- The last column is the xmin of a snapshot that delays vacuum, or NULL.
-- A session whose role no longer exists counts on a standby, which replays the drop of a role.
with sessions as (
    select a.pid, a.usesysid, a.usename, a.xact_start, a.backend_xid, a.backend_xmin,
           coalesce(r.rolcanlogin and coalesce(r.rolvaliduntil > now(), true), false) as is_valid,
           row_number() over (order by a.backend_start) as position
      from pg_stat_activity a
      left join pg_roles r on r.oid = a.usesysid
     where a.backend_type = 'client backend' and a.datname = current_database()
       and (r.rolname ~ $1 or r.oid is null and a.usesysid is not null and pg_is_in_recovery())),
locks as materialized (select pid, locktype, mode, granted from pg_locks)
select s.pid,
       coalesce(s.usename::text, 'a dropped role'),
       case when not s.is_valid then 'the login was revoked or has expired'
            when s.position > $2 then 'the server has too many SQL sessions'
            when s.xact_start < now() - make_interval(secs => $3) then 'its transaction is too old'
            when s.pid in (select pid from locks where locktype = 'advisory') then 'it took an advisory lock'
            -- PREPARE takes a statement's write locks without checking privileges.
            when s.backend_xid is not null
              or s.pid in (select pid from locks where locktype = 'relation' and mode <> 'AccessShareLock')
                then 'it took a write lock'
            -- A temporary view or function can keep a table from being dropped or moved.
            when exists (select from pg_stat_get_backend_idset() id
                           join pg_namespace n on n.nspname = 'pg_temp_' || id
                           join pg_depend d on d.refclassid = 'pg_namespace'::regclass and d.refobjid = n.oid
                           join pg_shdepend o on (o.classid, o.objid, o.refobjid) = (d.classid, d.objid, s.usesysid)
                          where pg_stat_get_backend_pid(id) = s.pid)
                then 'it created a temporary object'
            -- A short statement ends before a waiting lock request of Atoll's times out.
            when s.xact_start is null or s.xact_start > now() - interval '100 milliseconds' then null
            when s.pid in (select unnest(pg_blocking_pids(pid)) from locks where not granted)
                then 'it blocked another session'
       end,
       case when age(s.backend_xmin) > age(pg_snapshot_xmin(pg_current_snapshot())::xid) then s.backend_xmin::text::bigint end
  from sessions s
