-- Lists the keys of the rows whose last writer the snapshot $1 does not see.
-- The upper bound on `written` skips IDs that a restored dump brought from another server.
select {number}, {namespace}, key
  from {table}
 where written >= pg_snapshot_xmax($1::pg_snapshot) and written < pg_snapshot_xmax(pg_current_snapshot())
    or written = any (array(select pg_snapshot_xip($1::pg_snapshot)))
