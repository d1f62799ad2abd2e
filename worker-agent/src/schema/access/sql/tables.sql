-- Describes the access to each collection table in the schemas $1 as JSON. $2 is the pattern of the
-- names of Atoll's SQL roles, and $3 the start of a collection table's comment.
-- The query reads only catalogs, so a locked table does not block it.
select json_build_object(
    'schema', n.nspname,
    'name', c.relname,
    'has_row_security', c.relrowsecurity,
    'grants', (
        select coalesce(json_object_agg(rolname, is_intact), '{}')
          from (select r.rolname, bool_and(a.privilege_type = 'SELECT' and not a.is_grantable) as is_intact
                  from aclexplode(c.relacl) a
                  join pg_roles r on r.oid = a.grantee and r.rolname ~ $2
                 group by r.rolname) as grants)
)::text
  from pg_namespace n
  join pg_class c on c.relnamespace = n.oid and c.relkind = 'r'
 where n.nspname::text = any ($1) and starts_with(obj_description(c.oid, 'pg_class'), $3)
 order by n.nspname, c.relname
