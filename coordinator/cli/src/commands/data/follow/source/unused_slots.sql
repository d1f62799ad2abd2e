-- Lists the slots whose names match $1, except $3, that no follower has locked. $2 is the first key
-- of the advisory lock.
select s.slot_name::text,
    coalesce(pg_current_wal_flush_lsn() - s.restart_lsn, 0)::int8,
    obj_description(p.oid, 'pg_publication')
from pg_replication_slots s
left join pg_publication p on p.pubname = s.slot_name
where s.slot_name ~ $1::text and s.slot_name <> $3::text and s.database = current_database()
    and not exists (
        select from pg_locks
        where locktype = 'advisory' and granted and classid = $2::int::oid and objid = hashtext(s.slot_name::text)::oid
    )
order by 1
