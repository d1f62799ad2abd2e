-- Deletes the rows with the namespaces $1 and the keys $2.
-- BETWEEN and ORDER BY rule out the other indexes that start with `namespace`.
delete from {table}
 where ctid = any (array(select (select t.ctid
                                   from {table} t
                                  where t.namespace = wanted.namespace and t.key between wanted.key and wanted.key
                                  order by t.key
                                  limit 1)
                           from unnest($1::text[], $2::text[]) as wanted (namespace, key)))
