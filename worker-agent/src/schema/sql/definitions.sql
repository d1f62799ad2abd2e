-- Describes each table in the schemas $1 as JSON. $2 is the coordinators' role.
-- The query reads only catalogs, so a locked table does not block it.
select json_build_object(
    'schema', n.nspname,
    'name', c.relname,
    'comment', obj_description(c.oid, 'pg_class'),
    'logged', c.relpersistence = 'p',
    'autovacuum', coalesce((select option_value::bool from pg_options_to_table(c.reloptions)
                             where option_name = 'autovacuum_enabled'), true),
    'row_security', c.relrowsecurity,
    'default_replica_identity', c.relreplident = 'd',
    -- These functions return null for a table that was dropped after the snapshot. It needs no grant.
    'accessible', (has_schema_privilege($2, n.oid, 'usage')
                   and has_table_privilege($2, c.oid, 'select') and has_table_privilege($2, c.oid, 'insert')
                   and has_table_privilege($2, c.oid, 'update') and has_table_privilege($2, c.oid, 'delete')) is not false,
    'columns', (
        select coalesce(json_object_agg(a.attname, json_build_object(
                   'definition', concat(replace(format_type(a.atttypid, a.atttypmod), 'timestamp with time zone', 'timestamptz'),
                                        ' collate "' || nullif(o.collname, 'default') || '"',
                                        case when a.attnotnull then ' not null' end),
                   'has_default', a.atthasdef)), '{}')
          from pg_attribute a
          left join pg_collation o on o.oid = a.attcollation
         where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped),
    'indexes', (
        select coalesce(json_object_agg(i.relname, json_build_object(
                   'definition', concat('using ' || nullif(m.amname, 'btree') || ' ', '(', (
                       select string_agg(concat_ws(' ', a.attname, case when not o.opcdefault then o.opcname end), ', ' order by k.n)
                         from unnest(x.indkey::int2[], x.indclass::oid[]) with ordinality as k (attnum, opclass, n)
                         left join pg_attribute a on a.attrelid = c.oid and a.attnum = k.attnum
                         left join pg_opclass o on o.oid = k.opclass), ')'),
                   'partial', x.indpred is not null,
                   'valid', x.indisvalid,
                   'unique', x.indisunique,
                   'primary', x.indisprimary)), '{}')
          from pg_index x
          join pg_class i on i.oid = x.indexrelid
          join pg_am m on m.oid = i.relam
         where x.indrelid = c.oid and m.amname not in ('hnsw', 'vchordrq')),
    'triggers', (
        select coalesce(json_object_agg(tgname, case tgenabled when 'A' then 'always' when 'R' then 'replica' when 'O' then '' else 'disabled' end), '{}')
          from pg_trigger
         where tgrelid = c.oid and not tgisinternal),
    'foreign_objects', array(
        select format('rule %I', rulename) from pg_rewrite where ev_class = c.oid
        union all
        select format('policy %I', polname) from pg_policy where polrelid = c.oid
        union all
        select format('constraint %I', conname) from pg_constraint where conrelid = c.oid and contype in ('c', 'x')
        union all
        -- A foreign key has internal triggers on both of its tables.
        select distinct format('foreign key %I', k.conname)
          from pg_trigger t
          join pg_constraint k on k.oid = t.tgconstraint and k.contype = 'f'
         where t.tgrelid = c.oid
        union all
        select format('child table %s', inhrelid::regclass) from pg_inherits where inhparent = c.oid)
)::text
  from pg_namespace n
  join pg_class c on c.relnamespace = n.oid and c.relkind = 'r'
 where n.nspname::text = any ($1)
