-- The roles that can replicate. Amazon RDS uses membership in rds_replication instead of the attribute.
with replicating as (
    select rolname from pg_roles r
     where r.rolsuper or r.rolreplication
        or exists (select from pg_roles m where m.rolname = 'rds_replication' and pg_has_role(r.oid, m.oid, 'usage'))
)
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
       current_setting('wal_level') = 'logical' as logical_wal,
       current_setting('max_slot_wal_keep_size') = '-1' as slots_unbounded,
       exists (select from replicating where rolname = 'atoll_move') as move_role_replicates,
       exists (select from replicating where rolname = current_user) as can_create_slots,
       current_setting('synchronous_standby_names') not like '%*%' as names_standbys,
       pg_has_role('pg_read_all_stats', 'usage') as can_monitor_standbys,
       -- Before PostgreSQL 16, this requires a superuser, or rds_superuser on Amazon RDS.
       exists (select from pg_roles r
                where r.rolname = current_user and r.rolsuper
                   or r.rolname in ('pg_create_subscription', 'rds_superuser') and pg_has_role(r.oid, 'usage')
       ) as can_create_subscriptions
