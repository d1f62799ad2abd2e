-- Writes the next marker, with the snapshot $1 that was exported as $2, or else with the statement's snapshot.
-- Writes nothing if an earlier marker is from another timeline.
with this_server as (select left(pg_walfile_name(pg_current_wal_lsn()), 8) as timeline)
insert into {markers} (marker, snapshot, exported_as, timeline)
select (select coalesce(max(marker), 0) + 1 from {markers}), coalesce($1, pg_current_snapshot()::text), $2, timeline
  from this_server
 where not exists (select from {markers} earlier where earlier.timeline <> this_server.timeline)
returning marker
