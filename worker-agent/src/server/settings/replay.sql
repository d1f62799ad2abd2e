-- The state of WAL replay. No row is returned on a primary.
select pg_get_wal_replay_pause_state() <> 'not paused' as paused,
       -- Null if the standby has replayed everything that it received.
       case when pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn() then pg_last_wal_replay_lsn()::text end as backlog_at,
       coalesce((select wait_event from pg_stat_activity where backend_type = 'startup'), 'none') as wait_event
 where pg_is_in_recovery()
