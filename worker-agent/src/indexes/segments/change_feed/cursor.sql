-- Returns the next cursor. $1 and $2 are the previous cursor's xmax and transactions in progress.
-- A standby's snapshot lists no running transactions, so each new ID's status is looked up instead.
with bounds as (
    select pg_snapshot_xmin(s)::text::int8 as xmin, pg_snapshot_xmax(s)::text::int8 as xmax from pg_current_snapshot() as s)
select xmax,
       array(select id
               from (select unnest($2::int8[]) union all select generate_series(greatest($1::int8, xmin), xmax - 1)) as ids (id)
              where pg_xact_status(id::text::xid8) = 'in progress'),
       now()
  from bounds
