-- Lists the keys of a table's tombstones that the snapshot $1 does not see.
-- With OR in place of the union, the planner could read all tombstones of the table.
select {number}, namespace, key
  from atoll.deleted_rows
 where table_oid = {table_literal}::regclass::oid
   and {written_since}
union all
select {number}, namespace, key
  from atoll.deleted_rows
 where table_oid = {table_literal}::regclass::oid and {written_by_any}
