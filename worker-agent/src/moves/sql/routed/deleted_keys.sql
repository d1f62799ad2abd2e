-- Lists the keys of the tables' tombstones that the snapshot $1 does not see.
-- With OR in place of the union, or without OFFSET, the planner could read all tombstones.
select source.position::int - 1, deleted.namespace, deleted.key
  from unnest(array[{table_literals}]::regclass[]) with ordinality as source (relation, position)
 cross join lateral (select namespace, key
                       from atoll.deleted_rows
                      where table_oid = source.relation::oid and {written_since}
                      union all
                     select namespace, key
                       from atoll.deleted_rows
                      where table_oid = source.relation::oid and {written_by_any}
                     offset 0) as deleted
