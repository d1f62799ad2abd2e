insert into {table} as e
       (namespace, key, value, metadata, tags{embedding}, version, created_at, updated_at, expires_at, ttl_seconds)
select namespace, key, value, metadata, tags{embedding}, {version}, created_at, now(), expires_at, ttl_seconds
  from {rows}
 order by namespace collate "C", key collate "C"
    on conflict (namespace, key) do update
   set {set_content},
       version = case when e.expires_at <= now() then 1 else e.version + {changed}::int end,
       updated_at = case when {changed} then now() else e.updated_at end,
       expires_at = excluded.expires_at,
       ttl_seconds = excluded.ttl_seconds,
       created_at = case when e.expires_at <= now() or excluded.created_at <> now()
                         then excluded.created_at else e.created_at end
 where {condition}
