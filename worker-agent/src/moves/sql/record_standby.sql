-- Records the connected standbys. Ignores clients that cannot be promoted, as standby_progress.sql does.
--
-- Only a replication slot identifies a standby. Without one, every address and every concurrent connection
-- counts. A count that is too high delays a move's cleanup, but one that is too low could lose the shard.
with connected as (
    select left(pg_walfile_name(pg_current_wal_lsn()), 8) as timeline,
           coalesce(application_name, '') as application_name,
           case when state is null then 'hidden'
                when not s.temporary then 'slot ' || s.slot_name
                else coalesce(host(client_addr), 'local') end as origin,
           count(*) as standby_count
      from pg_stat_replication r
      left join pg_replication_slots s on s.active_pid = r.pid
     where s.slot_type is distinct from 'logical'
       -- Without pg_read_all_stats, the state and the positions are null, and only the name identifies a backup tool.
       and (replay_lsn is not null or (state is null and application_name not in ('pg_basebackup', 'pg_receivewal')))
     group by 2, 3
)
insert into atoll.known_standbys
select * from connected c
 where not exists (select from atoll.known_standbys k
                    where (k.timeline, k.application_name, k.origin) = (c.timeline, c.application_name, c.origin)
                      and k.standby_count >= c.standby_count)
    on conflict (timeline, application_name, origin) do update set standby_count = excluded.standby_count
