-- Returns the rows that changed since the cursor ($1, $2) or expired since the time $3.
-- $4 is the table's OID, and $5 is the file node that the index reflects.
select {columns}
  from {table}
 where {uncovered}
union all
select namespace, key, false, {nulls}
  from {table}
 where expires_at > $3::timestamptz and expires_at <= now()
union all
-- A tombstone counts only while its key is absent, so the order of a delete and an insert does not matter.
select namespace, key, false, {nulls}
  from atoll.deleted_rows d
 where (table_oid = $4::oid and {written_since}
        or table_oid = $4::oid and {written_by_any})
   and (select true from {table} t where t.namespace = d.namespace and t.key between d.key and d.key order by t.key limit 1) is null
union all
-- A row without an ID means that rows may have been deleted without a tombstone.
select null, null, false, {nulls}
 where pg_relation_filenode($4::oid) <> $5::oid
    or atoll.has_unrecorded_deletes($4::oid, {xmax}, {in_progress})
