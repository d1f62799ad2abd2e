insert into {table} as e
       (namespace, key, value, metadata, tags{embedding}, version, created_at, updated_at, expires_at, ttl_seconds)
select namespace, key, value, metadata, tags{embedding}, version, created_at, updated_at, expires_at, ttl_seconds
  from {rows}
 where {not_expired}
 order by namespace collate "C", key collate "C"
    on conflict (namespace, key) do update
   set {set_content},
       version = excluded.version, created_at = excluded.created_at, updated_at = excluded.updated_at,
       expires_at = excluded.expires_at, ttl_seconds = excluded.ttl_seconds
 where e.expires_at <= now()
