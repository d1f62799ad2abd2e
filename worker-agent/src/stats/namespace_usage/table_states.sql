-- Returns the file node of each table in $3, and whether it has changed since the cursor ($1, $2).
select pg_relation_filenode(relation), changed.table_oid is not null
  from unnest($3) with ordinality as tables (name, place)
 cross join to_regclass(name) as relation
  left join (select distinct table_oid from atoll.changed_tables where {uncovered}) as changed
         on changed.table_oid = relation::oid
 order by place
