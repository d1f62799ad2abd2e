-- Returns the bytes that the server may use with all autovacuum workers and $1 statements running, each
-- with one sort or hash.
select pg_size_bytes(current_setting('shared_buffers'))
     + current_setting('autovacuum_max_workers')::bigint
       * pg_size_bytes(coalesce(nullif(current_setting('autovacuum_work_mem'), '-1'),
                                current_setting('maintenance_work_mem')))
     + $1::bigint * pg_size_bytes(current_setting('work_mem'))
