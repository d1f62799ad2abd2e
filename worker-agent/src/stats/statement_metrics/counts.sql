-- The argument omits the statements' texts, which PostgreSQL would read from a file. Without
-- pg_read_all_stats, the IDs of other roles' statements are null.
select userid::bigint as role_id,
       queryid as query_id,
       case pg_get_userbyid(userid)::text when $1 then 'coordinator' when current_user::text then 'agent' else 'other' end as role,
       calls,
       total_exec_time / 1000 as seconds
  from SCHEMA.pg_stat_statements(false)
 where toplevel
   and queryid is not null
   and dbid = (select oid from pg_database where datname = current_database())
