-- Sets the search path for a shard's schema. Fails unless the schema is usable, because PostgreSQL
-- would silently skip it.
do $$ begin
    if not coalesce(has_schema_privilege(to_regnamespace(SCHEMA)::oid, 'usage'), false) then
        raise exception MESSAGE;
    end if;
    perform set_config('search_path', concat_ws(',', SCHEMA, REFERENCE,
        (select extnamespace::regnamespace from pg_extension where extname = 'vector')), false);
end $$
