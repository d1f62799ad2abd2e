-- Returns the first unassigned transaction ID, the IDs in progress, and the time.
select pg_snapshot_xmax(s)::text::int8, array(select id::text::int8 from pg_snapshot_xip(s) as id), now()
  from pg_current_snapshot() as s
