select place, namespace, key, value, metadata, array(select jsonb_array_elements_text(tags)) as tags{vector_columns},
       ttl_seconds, now() as created_at, now() + make_interval(secs => coalesce(ttl_seconds, $6::float8)) as expires_at
  from unnest($1::text[], $2::text[], $3::text[], $4::jsonb[], $5::jsonb[], $7::int8[]{vector_arrays})
       with ordinality as t(namespace, key, value, metadata, tags, ttl_seconds{vector_columns}, place)
