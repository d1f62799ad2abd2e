-- Lists the keys of the rows whose last writer the snapshot $1 does not see.
select {number}, {namespace}, key::text
  from {table}
 where {uncovered}
