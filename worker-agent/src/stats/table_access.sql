-- Returns the cumulative rows read and written in each shard schema. Each index scan counts as a
-- row, because an index-only scan or a lookup of a missing key fetches none.
select n.nspname::text as schema,
       coalesce(sum(s.seq_tup_read + coalesce(s.idx_tup_fetch + s.idx_scan, 0)), 0)::bigint as rows_read,
       coalesce(sum(s.n_tup_ins + s.n_tup_upd + s.n_tup_del), 0)::bigint as rows_written
  from pg_namespace n
  left join pg_stat_user_tables s on s.schemaname = n.nspname and s.relname <> '_idempotency'
 where n.nspname ~ '^s[0-9]{4,}_g[0-9]+$'
 group by n.nspname
