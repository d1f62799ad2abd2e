-- Describes the slot and the publication named $1. $2 is the first key of the advisory lock.
select
    s.slot_name is not null,
    coalesce(s.wal_status = 'lost' or s.restart_lsn is null, false),
    coalesce(s.confirmed_flush_lsn, '0/0')::text,
    coalesce(greatest(wal.position - s.confirmed_flush_lsn, 0), 0)::int8,
    coalesce(greatest(wal.position - s.restart_lsn, 0), 0)::int8,
    obj_description(p.oid, 'pg_publication'),
    -- The published table, unless there are several, or some of its changes are omitted.
    (
        select min(r.prrelid::int8)
        from pg_publication_rel r
        where r.prpubid = p.oid and p.pubinsert and p.pubupdate and p.pubdelete and p.pubtruncate and not p.pubviaroot
        having count(*) = 1 and bool_and(to_jsonb(r) ->> 'prqual' is null)
    ),
    exists (
        select from pg_locks
        where locktype = 'advisory' and granted and classid = $2::int::oid and objid = hashtext($1::text)::oid
    )
from (select case when not pg_is_in_recovery() then pg_current_wal_flush_lsn() end) as wal (position)
left join pg_replication_slots s on s.slot_name = $1::text and s.database = current_database()
left join pg_publication p on p.pubname = $1::text
