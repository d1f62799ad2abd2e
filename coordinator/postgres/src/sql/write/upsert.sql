with input as materialized ({input}),
known as (
    select i.*, s.version as seen, s.updated_at as seen_at
      from input as i
      left join lateral (select version, updated_at {from_stored_row}) as s on true),
written as (
    {merge}
    returning namespace, key, version, updated_at,
              (xmax = 0 or created_at = now()) as created, updated_at = now() as changed)
select i.place, {outcome_code}, coalesce(w.version, i.seen, 1), coalesce(w.updated_at, i.seen_at, now())
  from known as i
  left join written as w using (namespace, key)
