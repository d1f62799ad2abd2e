-- Adds idempotency records to a copy. Two records of one request are united, because each source lists only the
-- parts that it executed. If a key was reused for another request after its record expired, the newer record wins.
insert into {table} as existing (key, request_hash, outcome, created_at)
select key::uuid, decode(request_hash, 'hex'), outcome::jsonb, created_at::timestamptz
  from unnest($1::text[], $2::text[], $3::text[], $4::text[]) as incoming (key, request_hash, outcome, created_at)
    on conflict (key) do update
   set request_hash = excluded.request_hash,
       outcome = case
           when existing.request_hash <> excluded.request_hash then excluded.outcome
           when jsonb_typeof(existing.outcome) = 'object' and jsonb_typeof(excluded.outcome) = 'object'
               then existing.outcome || excluded.outcome
           else coalesce(excluded.outcome, existing.outcome)
       end,
       created_at = greatest(existing.created_at, excluded.created_at)
 where existing.request_hash = excluded.request_hash or existing.created_at < excluded.created_at
