-- Sends the rows with the given keys. COPY takes no parameters, so two settings hold the keys.
-- BETWEEN and ORDER BY rule out the other indexes that start with `namespace`.
copy (select entry.*
        from unnest(current_setting('atoll.namespaces')::text[], current_setting('atoll.keys')::text[])
             as wanted (namespace, key)
       cross join lateral (select {columns}
                             from {table} t
                            where t.namespace = wanted.namespace and t.key between wanted.key and wanted.key
                            order by t.key
                            limit 1) as entry)
  to stdout (format binary)
