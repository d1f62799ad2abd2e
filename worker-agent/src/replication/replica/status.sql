-- Reads a server's replication status.
--
-- connected: a link that drops only large packets admits a WAL receiver, but carries no WAL. A receiver
-- starts at the beginning of its current segment, so a message is due at once unless that segment is
-- empty. Both message times are equal until the first one arrives.
--
-- has_replayed: the startup process enters RecoveryRetrieveRetryInterval only after it has tried
-- every WAL source, so at that point it has replayed all the WAL that it ever received.
--
-- is_checkpointer_idle: the checkpointer sleeps in these two states, and applies a pending reload before
-- it does. A checkpoint that is behind its schedule or is syncing files postpones the reload.
select pg_is_in_recovery() as in_recovery,
       current_setting('primary_conninfo') <> '' or exists (select from pg_stat_wal_receiver) as receives,
       exists (select from pg_stat_wal_receiver
                where status = 'streaming'
                  and (last_msg_send_time <> last_msg_receipt_time or flushed_lsn = receive_start_lsn)) as connected,
       current_setting('atoll.follows', true) as follows,
       current_setting('atoll.synchronous_set', true) as synchronous_set,
       current_setting('atoll.synchronous_quorum', true) as synchronous_quorum,
       exists (select from pg_stat_activity
                where backend_type = 'checkpointer'
                  and wait_event in ('CheckpointerMain', 'CheckpointWriteDelay')) as is_checkpointer_idle,
       exists (select from pg_stat_activity
                where backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval') as has_replayed,
       -- Ignore a pause if a recovery target is set, because resuming there promotes the server.
       case when not pg_is_in_recovery() then false
            when concat(current_setting('recovery_target'), current_setting('recovery_target_lsn'), current_setting('recovery_target_name'),
                        current_setting('recovery_target_time'), current_setting('recovery_target_xid')) <> '' then false
            else pg_is_wal_replay_paused() end as paused,
       case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_flush_lsn() end as complete_lsn,
       case when pg_is_in_recovery() then pg_last_wal_receive_lsn() end as received,
       to_regclass('atoll.generation') is not null as has_generations
