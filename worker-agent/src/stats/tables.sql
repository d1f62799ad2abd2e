-- Lists the tables in the schemas $1 without locking them. $2 is the comment prefix of a collection's table.
select c.oid::bigint as oid,
       n.nspname::text as schema,
       c.relname::text as table_name,
       c.reltuples::float8 as estimate,
       coalesce(s.n_tup_ins + s.n_tup_upd + s.n_tup_del, 0) as changes,
       coalesce(s.n_tup_del, 0) as deletes,
       coalesce(s.analyze_count + s.autoanalyze_count, 0) as samples,
       coalesce(starts_with(obj_description(c.oid, 'pg_class'), $2), false) as is_collection_table
  from pg_class c
  join pg_namespace n on n.oid = c.relnamespace
  left join pg_stat_user_tables s on s.relid = c.oid
 where c.relkind = 'r' and n.nspname = any ($1)
 order by n.nspname, c.relname
