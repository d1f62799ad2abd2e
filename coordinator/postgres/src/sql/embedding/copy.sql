-- Copies the rows after the ID ($1, $2) without their vectors, and selects their number and the last ID. The row locks
-- make a concurrent delete wait, so that its trigger finds the copy. A row that the trigger has written is newer.
-- The pattern matches a text that is not only Unicode white space, whatever the server's locale.
with page as materialized (
    select {columns},
           case when value ~ '[^\u0009-\u000d \u0085\u00a0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000]' then {pending}
                when {has_vector} then {missing} end as embedding_digest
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
