-- Lists the objects that Atoll did not create in the schemas $1, or that depend on Atoll's tables $2 there.
-- `table_name` is the table that the object depends on, or NULL for an object in the schema.
-- A table's own indexes, checks, defaults, statistics and privileges are ignored, because they hold no data.
-- The query reads only catalogs, so a locked table does not block it.
with ours as materialized (
    select n.nspname, c.relname, c.oid, c.reltype, t.typarray
      from pg_namespace n
      join pg_class c on c.relnamespace = n.oid and c.relkind = 'r'
      join pg_type t on t.oid = c.reltype
     where n.nspname = any ($1::text[]::name[]) and c.relname = any ($2::text[]::name[])),
dependents (nspname, relname, class, object, part) as (
    select nspname, relname, d.classid, d.objid, d.objsubid
      from ours
     cross join lateral (values ('pg_class'::regclass, ours.oid), ('pg_type', reltype), ('pg_type', typarray)) r (class, oid)
      join pg_depend d on d.refclassid = r.class and d.refobjid = r.oid and d.deptype <> 'i'
     where not case d.classid
               when 'pg_statistic_ext'::regclass then true
               when 'pg_class'::regclass then exists (select from pg_index where indexrelid = d.objid and indrelid = ours.oid)
               when 'pg_attrdef'::regclass then exists (select from pg_attrdef where oid = d.objid and adrelid = ours.oid)
               when 'pg_constraint'::regclass then exists (
                   select from pg_constraint where oid = d.objid and conrelid = ours.oid and contype <> 'f')
               when 'pg_trigger'::regclass then exists (
                   select from pg_trigger t join pg_proc p on p.oid = t.tgfoid
                    where t.oid = d.objid and p.pronamespace = 'atoll'::regnamespace)
               else false end
    union
    select nspname, relname, 'pg_class'::regclass, inhparent, 0
      from ours join pg_inherits on inhrelid = ours.oid
    union
    select nspname, relname, 'pg_class'::regclass, attrelid, attnum
      from ours join pg_attribute on attrelid = ours.oid
     where relname <> '_idempotency' and attnum > 0 and not attisdropped
       and attname not in ('namespace', 'key', 'value', 'metadata', 'tags', 'embedding', 'embedding_digest', 'version',
                           'created_at', 'updated_at', 'expires_at', 'ttl_seconds', 'written')
    union
    select n.nspname, null, d.classid, d.objid, 0
      from pg_namespace n
      join pg_depend d on d.refclassid = 'pg_namespace'::regclass and d.refobjid = n.oid
     where n.nspname = any ($1::text[]::name[])
       and d.classid not in ('pg_default_acl'::regclass, 'pg_statistic_ext'::regclass)
       and (d.classid <> 'pg_class'::regclass or d.objid not in (select oid from ours)))
select distinct nspname::text as schema, relname::text as table_name, description
  from dependents
  -- A view depends on a table through its rule.
  left join pg_rewrite w on class = 'pg_rewrite'::regclass and w.oid = object and w.rulename = '_RETURN'
 cross join lateral pg_describe_object(case when w.oid is null then class else 'pg_class'::regclass end,
                                       coalesce(w.ev_class, object), part) description
 -- The description is NULL for an object that was dropped concurrently.
 where description is not null
 order by schema, description
