select current_setting('server_version') as version,
       current_setting('server_version_num')::int as version_num,
       current_setting('max_connections')::int as max_connections,
       current_setting('fsync')::bool as fsync,
       current_setting('full_page_writes')::bool as full_page_writes,
       current_setting('server_encoding') as encoding,
       pg_is_in_recovery() as in_recovery,
       -- Every agent session sets this in its startup options, which a pooler may drop.
       (select source = 'client' from pg_settings where name = 'client_min_messages') as accepts_startup_options,
       (extract(epoch from pg_postmaster_start_time()) * 1000000)::bigint as started_at_us,
       (select extversion from pg_extension where extname = 'vector') as pgvector_installed,
       (select default_version from pg_available_extensions where name = 'vector') as pgvector_available,
       (select extnamespace::regnamespace::text from pg_extension
         where extname = 'vector'
           and (to_regtype('vector') is null or not has_schema_privilege(to_regrole('atoll_rw')::oid, extnamespace, 'usage'))
       ) as pgvector_inaccessible_schema,
       -- pg_settings lists VectorChord's settings only if its library is preloaded.
       exists (select from pg_settings where name = 'vchordrq.epsilon')
           and exists (select from pg_available_extensions
                        where name = 'vchord' and (installed_version is not null or current_setting('is_superuser')::bool)
       ) as has_vectorchord,
       (select string_agg(name, ', ' order by name) from pg_settings where pending_restart and source <> 'command line') as pending_restart,
       to_regrole('atoll_move') is not null as has_move_role,
       pg_has_role('pg_read_all_stats', 'usage') as can_monitor_standbys
