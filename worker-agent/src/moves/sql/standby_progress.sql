-- Counts the standbys that have flushed the LSN $1, which defaults to this server's flush position.
-- Ignores clients that cannot be promoted: logical subscribers, and WAL archivers, which replay nothing.
with senders as (
    select flush_lsn, replay_lsn
      from pg_stat_replication r
     where not exists (select from pg_replication_slots s where s.active_pid = r.pid and s.slot_type = 'logical')
)
select lsn::text,
       current_setting('synchronous_standby_names') <> '' as is_synchronous,
       -- Without this role, all positions are null.
       exists (select from senders) and not pg_has_role('pg_read_all_stats', 'usage') as is_hidden,
       (select count(*) from senders where replay_lsn is not null) as connected,
       (select count(*) from senders where replay_lsn is not null and flush_lsn >= lsn) as flushed,
       -- A standby that has just connected has not reported a position yet.
       (select min(slot_name::text)
          from pg_replication_slots s
         where slot_type = 'physical' and wal_status is not null and not temporary
           and not exists (select from pg_stat_replication where pid = s.active_pid and write_lsn is not null)) as inactive_slot
  from coalesce($1::pg_lsn, pg_current_wal_flush_lsn()) as lsn
