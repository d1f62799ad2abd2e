-- The quoted schema of pg_stat_statements, or no row unless the extension is usable in this database.
-- pg_settings lists its settings only if its library is preloaded.
select extnamespace::regnamespace::text as schema
  from pg_extension
 where extname = 'pg_stat_statements'
   and exists (select from pg_settings where name = 'pg_stat_statements.max')
