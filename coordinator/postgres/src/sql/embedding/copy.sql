-- Copies the rows after the ID ($1, $2) without their vectors, and selects their number and the last ID. The row locks
-- make a concurrent delete wait, so that its trigger finds the copy. A row that the trigger has written is newer.
with page as materialized (
    select {columns},
           case when value ~ '[^[:space:]]' then {pending} when {has_vector} then {missing} end as embedding_digest
      from {source}
     where (namespace, key) > ($1::text, $2::text)
     order by namespace, key
     limit {limit}
       for key share),
copied as (
    insert into {target} ({columns}, embedding_digest)
    select * from page order by namespace, key
        on conflict (namespace, key) do nothing)
select count(*) over (), namespace, key from page order by namespace desc, key desc limit 1
