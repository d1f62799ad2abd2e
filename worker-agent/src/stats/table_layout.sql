-- Returns the sizes of table $1's parts, and an expression for the stored size of a row's values.
-- pg_column_size reads an out-of-line value's size from its pointer.
select c.oid::regclass::text as name,
       pg_relation_size(c.oid) as heap_bytes,
       pg_table_size(c.oid) as heap_and_toast_bytes,
       pg_indexes_size(c.oid) as index_bytes,
       pg_stat_get_live_tuples(c.reltoastrelid) as toast_chunks,
       coalesce((select pg_relation_size(indexrelid) from pg_index where indrelid = c.oid and indisprimary), 0) as primary_key_bytes,
       (select string_agg(format('coalesce(pg_column_size(%I), 0)', attname), ' + ')
          from pg_attribute
         where attrelid = c.oid and attnum > 0 and not attisdropped) as values_size_sql
  from pg_class c
 where c.oid = $1::bigint::oid
