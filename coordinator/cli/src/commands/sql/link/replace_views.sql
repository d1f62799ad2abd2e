-- Points the views at the foreign tables of `atoll_link.plan`. CREATE OR REPLACE keeps a view's grants and
-- dependent objects. If those objects keep a view from being dropped, it raises an error from then on.
-- `atoll_link.disabled_views` receives the names of such views.
do $$
declare
    plan constant jsonb := current_setting('atoll_link.plan');
    link_schema constant text := current_setting('atoll_link.schema');
    old_views constant text[] := (select views from _link);
    new_views text[] := '{}';
    disabled_views text[] := '{}';
    target record;
    view_name text;
    null_columns text;
begin
    -- PostgreSQL plans a branch of UNION ALL separately if it has a WHERE clause. It then sends filters to
    -- the workers, but no sorts or aggregates, which would use the workers' collation. The empty branch
    -- extends this to a collection with one table.
    --
    -- jsonb compares strings by the database's collation, and postgres_fdw does not know that. `#> '{}'`
    -- returns its input, but is never sent to a worker, so all conditions on `metadata` run here.
    --
    -- Only its agent stops a replaced primary. Each query therefore first checks that the agents are running.
    -- A removed group has no shards, but keeps its reference collections, so those also need the agent's lease.
    for target in
        with branches as (
            select collection, server, is_reference,
                   format('select namespace, key, value collate "default" as value, metadata #> ''{}'' as metadata, '
                          'tags, version, created_at, updated_at, expires_at, ttl_seconds%s from %I.%I',
                          case when vector_type is not null then ', embedding' end,
                          plan ->> 'table_schema', name) as query
              from jsonb_to_recordset(plan -> 'tables')
                     as (name text, server text, collection text, vector_type text, is_reference boolean)),
        agent_checks as (
            select name as server, is_reference,
                   format('(select case when exists (select from %I.%I where application_name = any (%L)) '
                          'then true else %I._fail(%L) end)',
                          plan ->> 'table_schema', name, session_names, link_schema,
                          format('the linked primary of group %s has no running agent%s; run `atoll sql link` again',
                                 "group", consequence)) as condition
              from jsonb_to_recordset(plan -> 'servers') as (name text, "group" text),
                   (values (false, array[plan ->> 'watchdog', plan ->> 'isolated_watchdog'], ', and may have been replaced'),
                           (true, array[plan ->> 'watchdog'], ' that reaches the coordinators, and may have been removed'))
                     as rules (is_reference, session_names, consequence)),
        definitions as (
            select collection,
                   format('select * from (%s %s where false) as entries where %s',
                          string_agg(query || ' where expires_at is null or expires_at > now() union all ', '' order by query),
                          min(query), string_agg(distinct condition, ' and ')) as query
              from branches
              join agent_checks using (server, is_reference)
             group by collection)
        select coalesce(collection, old_view) as name, query, old_view is not null as is_linked
          from definitions
          full join unnest(old_views) as old_view on old_view = collection
         order by name
    loop
        view_name := format('%I.%I', link_schema, target.name);

        if not target.is_linked and to_regclass(view_name) is not null then
            raise duplicate_table using
                message = format('%s exists, and does not belong to the link', view_name),
                hint = 'rename it, or move it to another schema';
        end if;

        if target.query is not null then
            new_views := new_views || target.name;

            begin
                execute format('create or replace view %s as %s', view_name, target.query);
                continue;
            exception when invalid_table_definition then
                -- A new collection with this name has other columns.
                null;
            end;
        end if;

        begin
            execute format('drop view if exists %s', view_name);

            if target.query is not null then
                execute format('create view %s as %s', view_name, target.query);
            end if;
        exception when dependent_objects_still_exist then
            select string_agg(format('null::%s %s as %I', format_type(atttypid, atttypmod),
                                     'collate ' || nullif(attcollation, 0)::regcollation, attname), ', ' order by attnum)
              into null_columns
              from pg_attribute
             where attrelid = view_name::regclass and attnum > 0;

            execute format('create or replace view %s as select %s where %I._fail(%L)', view_name, null_columns,
                           link_schema, format('the collection of view %s was dropped', view_name));
            disabled_views := disabled_views || target.name;
        end;
    end loop;

    update _link set views = array(select distinct unnest(new_views || disabled_views) order by 1);
    perform set_config('atoll_link.disabled_views', array_to_string(disabled_views, ','), true);
end $$
