-- Describes the access to each collection table in the schemas $1 as JSON. $2 is the pattern of the
-- names of Atoll's SQL roles and policies, and $3 the start of a collection table's comment.
-- The query reads only catalogs, so a locked table does not block it.
with busy as materialized (
    select l.relation
      from pg_locks l
      join pg_stat_activity a using (pid)
     where l.locktype = 'relation' and l.granted and a.datname = current_database()
       and a.backend_type <> 'autovacuum worker' and a.usename !~ $2
       and a.xact_start < now() - interval '2 seconds')
select json_build_object(
    'schema', n.nspname,
    'name', c.relname,
    'row_security', c.relrowsecurity,
    'is_busy', c.oid in (select relation from busy),
    'has_foreign_policy', exists (select from pg_policy where polrelid = c.oid and polname !~ $2),
    'grants', (
        select coalesce(json_object_agg(rolname, is_intact), '{}')
          from (select r.rolname, bool_and(a.privilege_type = 'SELECT' and not a.is_grantable) as is_intact
                  from aclexplode(c.relacl) a
                  join pg_roles r on r.oid = a.grantee and r.rolname ~ $2
                 group by r.rolname) as grants),
    -- A policy has its role's name. Its comment is the hash of the condition that it was created with.
    'policies', (
        select coalesce(json_object_agg(p.polname, coalesce(
                   p.polcmd = 'r' and p.polpermissive and p.polroles = array[to_regrole(quote_ident(p.polname))::oid]
                   and obj_description(p.oid, 'pg_policy') = encode(sha256(convert_to(p.polqual::text, 'UTF8')), 'hex'),
                   false)), '{}')
          from pg_policy p
         where p.polrelid = c.oid and p.polname ~ $2)
)::text
  from pg_namespace n
  join pg_class c on c.relnamespace = n.oid and c.relkind = 'r'
 where n.nspname::text = any ($1) and starts_with(obj_description(c.oid, 'pg_class'), $3)
 order by n.nspname, c.relname
