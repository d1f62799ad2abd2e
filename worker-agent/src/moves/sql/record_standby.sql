-- Records the first connected standby. Ignores clients that cannot be promoted, as standby_progress.sql does.
insert into atoll.known_standby (application_name)
select coalesce(application_name, '')
  from pg_stat_replication r
 where not exists (select from atoll.known_standby)
   and not exists (select from pg_replication_slots s where s.active_pid = r.pid and s.slot_type = 'logical')
   -- Without pg_read_all_stats, the state and the positions are null, and only the name identifies a backup tool.
   and (replay_lsn is not null or (state is null and application_name not in ('pg_basebackup', 'pg_receivewal')))
 limit 1
    on conflict do nothing
