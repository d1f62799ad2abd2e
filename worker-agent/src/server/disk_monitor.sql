-- Reads how far the server has flushed its WAL, and whether any process is waiting for the disk.
--
-- A checkpoint may take long on a healthy disk, and a standby's other processes read while no WAL
-- arrives. A user without pg_read_all_stats sees no wait events of other roles, so their write
-- transactions count instead.
select pg_is_in_recovery() as in_recovery,
       case when pg_is_in_recovery() then pg_last_wal_receive_lsn() else pg_current_wal_flush_lsn() end::text as flush_lsn,
       exists (select from pg_stat_activity
                where case when pg_is_in_recovery() then wait_event_type = 'IO' and backend_type = 'walreceiver'
                           when backend_type is null then backend_xid is not null
                           else wait_event_type = 'IO' and backend_type <> 'checkpointer' end) as is_waiting
