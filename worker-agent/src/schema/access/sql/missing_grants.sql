-- Returns the statements that let the role $2 use the schemas $1, pgvector's schema and the database.
select format('grant usage on schema %I to %I', nspname, $2::text)
  from pg_namespace
 where (nspname::text = any ($1) or oid = (select extnamespace from pg_extension where extname = 'vector'))
   and not has_schema_privilege($2::text::name, oid, 'usage')
union all
select format('grant connect on database %I to %I', current_database(), $2::text)
 where not has_database_privilege($2::text::name, current_database(), 'connect')
