-- Returns a version for each table in the schemas $1, without locking any.
--
-- atoll.changed_tables shows a write at once. The cumulative statistics follow within seconds, and add VACUUM, ANALYZE and
-- the tables that record no writes.
select c.oid::int8,
       hashtextextended(concat_ws(' ', n.nspname, c.xmin, indexes.files, changes.writers,
                                  pg_stat_get_tuples_inserted(c.oid) + pg_stat_get_tuples_updated(c.oid)
                                  + pg_stat_get_tuples_deleted(c.oid),
                                  pg_stat_get_analyze_count(c.oid) + pg_stat_get_autoanalyze_count(c.oid),
                                  pg_stat_get_vacuum_count(c.oid) + pg_stat_get_autovacuum_count(c.oid)
                                  + pg_stat_get_autovacuum_count(c.reltoastrelid)), 0)
  from pg_class c
  join pg_namespace n on n.oid = c.relnamespace
  left join (select x.indrelid, sum(i.relfilenode::int8 + x.indisvalid::int) as files
               from pg_index x
               join pg_class i on i.oid = x.indexrelid
              group by x.indrelid) as indexes on indexes.indrelid = c.oid
  left join (select table_oid, sum(hashtext(written::text)) as writers
               from atoll.changed_tables
              group by table_oid) as changes on changes.table_oid = c.oid
 where c.relkind = 'r' and n.nspname = any ($1::text[]::name[])
