-- Stores the vectors of the rows that are still pending and still have the embedded text. A locked row stays pending,
-- so this statement cannot deadlock with a client's write.
with locked as materialized (
    select i.*
      from unnest($1::text[], $2::text[], $3::text[], $4::{vector_type}[], $5::int8[])
           as i (namespace, key, value, embedding, digest),
           lateral (select from {target} as e
                     where e.namespace = i.namespace and e.key = i.key
                       and e.embedding_digest = {pending} and e.value = i.value
                       for no key update skip locked) as found)
update {target} as e
   set embedding = i.embedding, embedding_digest = i.digest
  from locked as i
 where e.namespace = i.namespace and e.key = i.key and e.embedding_digest = {pending} and e.value = i.value
