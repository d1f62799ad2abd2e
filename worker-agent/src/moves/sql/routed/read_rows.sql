-- Selects the rows with the given keys.
-- BETWEEN and ORDER BY rule out the other indexes that start with `namespace`.
select {output}
  from unnest({keys}) as wanted (namespace, key)
 cross join lateral (select {columns}
                       from {table} t
                      where t.namespace = wanted.namespace and t.key between wanted.key and wanted.key
                      order by t.key
                      limit 1) as entry
