-- Returns the statements that let the roles $2 use the schemas $1, pgvector's schema and the database.
with readers as (select oid, quote_ident(rolname) as name from pg_roles where rolname::text = any ($2))
select format('grant usage on schema %I to %s', n.nspname, string_agg(r.name, ', '))
  from pg_namespace n, readers r
 where (n.nspname::text = any ($1) or n.oid = (select extnamespace from pg_extension where extname = 'vector'))
   and not has_schema_privilege(r.oid, n.oid, 'usage')
 group by n.nspname
union all
select format('grant connect on database %I to %s', current_database(), name)
  from readers
 where not has_database_privilege(oid, current_database(), 'connect')
