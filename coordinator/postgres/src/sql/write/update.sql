with input as materialized ({input}),
found as (
    select e.namespace, e.key, e.version, e.updated_at
      from {table} as e
      join input as i on e.namespace = i.namespace and e.key = i.key
     where e.expires_at is null or e.expires_at > now()
     order by e.namespace, e.key
       for update of e),
written as (
    update {table} as e
       set {set_content},
           version = e.version + {changed}::int,
           updated_at = case when {changed} then now() else e.updated_at end,
           expires_at = i.expires_at,
           ttl_seconds = i.ttl_seconds
      from input as i
      join found using (namespace, key)
     where e.namespace = i.namespace and e.key = i.key and {condition}
    returning e.namespace, e.key, e.version, e.updated_at, false as created, e.updated_at = now() as changed)
select i.place, {outcome_code}, coalesce(w.version, e.version), coalesce(w.updated_at, e.updated_at)
  from input as i
  join found as e using (namespace, key)
  left join written as w using (namespace, key)
