-- Records the connected standbys. Ignores clients that cannot be promoted, as standby_progress.sql does.
--
-- Only a replication slot identifies a standby, because standbys can share a name and an address. Without
-- one, every connection counts. A count that is too high delays a move's cleanup, but one that is too low
-- could lose the shard.
with connected as (
    select left(pg_walfile_name(pg_current_wal_lsn()), 8) as timeline,
           case when not s.temporary then format('slot %s of %s', s.slot_name, application_name)
                else format('process %s of start %s', r.pid, extract(epoch from pg_postmaster_start_time())) end as standby,
           application_name
      from pg_stat_replication r
      left join pg_replication_slots s on s.active_pid = r.pid
     where s.slot_type is distinct from 'logical'
       -- Without pg_read_all_stats, the state and the positions are null, and only the name identifies a backup tool.
       and (replay_lsn is not null or (state is null and application_name not in ('pg_basebackup', 'pg_receivewal')))
       -- PostgreSQL reads the views at different instants. A connection that is about to stream may lack its name
       -- or its slot, and one that is ending has released its slot. Either would count as another standby.
       and not exists (select from pg_stat_activity a
                        where a.pid = r.pid
                          and (a.state in ('starting', 'idle')
                               or (s.slot_name is null and starts_with(a.query, 'START_REPLICATION SLOT '))))
)
insert into atoll.known_standbys
select * from connected c
 -- A standby that keeps reconnecting must not grow the table indefinitely.
 where (select count(*) from atoll.known_standbys k where k.timeline = c.timeline) < 1000
    on conflict do nothing
