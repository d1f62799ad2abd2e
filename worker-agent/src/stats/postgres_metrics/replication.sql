-- Replication slots and WAL senders by purpose: the group's standbys and base backups, and
-- others. Lag and retained WAL are the maximum per purpose.
with wal as (
    select case when pg_is_in_recovery() then pg_last_wal_receive_lsn() else pg_current_wal_lsn() end as lsn
), slots as (
    -- A base backup's slot is named after a PID, so match its sender. Standbys use no slot.
    select case when application_name = 'atoll_copy' then 'standby'
                else 'other'
           end as purpose,
           count(*) as total,
           count(*) filter (where not active) as inactive,
           max(pg_wal_lsn_diff(wal.lsn, restart_lsn)) as retained
      from pg_replication_slots left join pg_stat_replication on pid = active_pid cross join wal
     group by 1
), senders as (
    select case when application_name ~ '^(w[0-9]+_i[0-9]+|atoll_copy)$' then 'standby'
                else 'other'
           end as purpose,
           count(*) as total,
           max(pg_wal_lsn_diff(wal.lsn, replay_lsn)) as lag_bytes,
           -- replay_lag is null when the sender is idle. A client that never replays WAL, such as a
           -- backup, is excluded because its lag would grow indefinitely.
           max(extract(epoch from replay_lag)) filter (where replay_lsn is not null) as lag_seconds
      from pg_stat_replication cross join wal
     group by 1
)
select purpose,
       coalesce(slots.total, 0)::float8 as postgres_slots,
       coalesce(slots.inactive, 0)::float8 as postgres_slots_inactive,
       coalesce(slots.retained, 0)::float8 as postgres_slot_retained_bytes,
       coalesce(senders.total, 0)::float8 as postgres_senders,
       coalesce(senders.lag_bytes, 0)::float8 as postgres_replication_lag_bytes,
       coalesce(senders.lag_seconds, 0)::float8 as postgres_replication_lag_seconds
  from (values ('standby'), ('other')) as known (purpose)
  left join slots using (purpose)
  left join senders using (purpose)
