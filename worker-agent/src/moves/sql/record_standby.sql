-- Records the connected standbys. Ignores clients that cannot be promoted, as standby_progress.sql does.
with connected as (
    select left(pg_walfile_name(pg_current_wal_lsn()), 8) as timeline,
           coalesce(application_name, '') as application_name,
           -- A standby that reconnects briefly has 2 connections.
           greatest(count(distinct client_addr), 1) as standby_count
      from pg_stat_replication r
     where not exists (select from pg_replication_slots s where s.active_pid = r.pid and s.slot_type = 'logical')
       -- Without pg_read_all_stats, the state and the positions are null, and only the name identifies a backup tool.
       and (replay_lsn is not null or (state is null and application_name not in ('pg_basebackup', 'pg_receivewal')))
     group by 2
)
insert into atoll.known_standbys
select * from connected c
 where not exists (select from atoll.known_standbys k
                    where (k.timeline, k.application_name) = (c.timeline, c.application_name)
                      and k.standby_count >= c.standby_count)
    on conflict (timeline, application_name) do update set standby_count = excluded.standby_count
