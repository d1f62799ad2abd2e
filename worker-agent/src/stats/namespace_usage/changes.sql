-- Returns each namespace that changed since the cursor ($1, $2), with the number and size of its
-- written rows. A namespace that only lost rows has zeros. $3 is the table's name.
select namespace, sum(entries)::int8, sum(bytes)::int8, null::timestamptz
  from (select namespace, 1 as entries, {entry_bytes} as bytes
          from {table}
         where {uncovered}
        union all
        select namespace, 0, 0
          from atoll.deleted_rows
         where table_oid = $3::text::regclass::oid
           and ({uncovered})) as changes
 group by namespace
