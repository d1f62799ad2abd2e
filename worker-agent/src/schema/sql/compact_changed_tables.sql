-- Replaces a table's rows in atoll.changed_tables with one new row, and removes those of dropped tables. Reads at most $1
-- rows, and returns the number of deleted ones.
--
-- A reader that has not seen a deleted row has not seen its replacement either, so it misses no table however far it lags.
with batch as (
    select place, count(*) over (partition by table_oid) as records, c.oid is null as is_dropped
      from (select ctid as place, table_oid from atoll.changed_tables limit $1) as limited
      left join pg_class c on c.oid = table_oid),
deleted as (
    delete from atoll.changed_tables
     where ctid = any (array(select place from batch where records > 1 or is_dropped))
    returning table_oid),
replaced as (
    insert into atoll.changed_tables (table_oid) select oid from pg_class where oid in (select table_oid from deleted))
select count(*) from deleted
