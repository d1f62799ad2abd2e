-- Returns the OIDs of the tables $1 in order, and the names of their schemas that have the comment $2.
with tables as (
    select name::regclass::oid as table_oid, place from unnest($1::text[]) with ordinality as t (name, place))
select array(select table_oid from tables order by place),
       array(select nspname::text
               from pg_namespace
              where oid in (select relnamespace from pg_class where oid in (select table_oid from tables))
                and obj_description(oid, 'pg_namespace') = $2::text
              order by 1)
