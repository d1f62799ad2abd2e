-- Checks whether an asynchronous standby has flushed the LSN $1. Ignores clients that cannot be promoted:
-- logical subscribers, and WAL archivers, which replay nothing.
select current_setting('synchronous_standby_names') <> ''
       or coalesce(bool_or(flush_lsn >= $1::text::pg_lsn) filter (where replay_lsn is not null), true) as is_replicated,
       -- Without this role, all positions are null.
       current_setting('synchronous_standby_names') = ''
       and count(*) > 0 and not pg_has_role('pg_read_all_stats', 'usage') as is_hidden
  from pg_stat_replication r
 where not exists (select from pg_replication_slots s where s.active_pid = r.pid and s.slot_type = 'logical')
