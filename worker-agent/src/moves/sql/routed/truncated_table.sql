-- Returns one of the tables $1 that has lost rows without tombstones since the marker $2.
select table_oid::regclass::text
  from atoll.purged_tombstones
 cross join (select snapshot::pg_snapshot from {markers} where marker = $2) as since
 where table_oid = any (array(select to_regclass(name)::oid from unnest($1::text[]) as name))
   and atoll.has_unrecorded_deletes(table_oid, pg_snapshot_xmax(snapshot), array(select pg_snapshot_xip(snapshot)))
 limit 1
