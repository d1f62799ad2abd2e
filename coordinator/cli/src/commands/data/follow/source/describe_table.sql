-- Returns the TableLayout of the table or view with the OID $1.
with leaf as (
    select c.*
    from pg_class c
    where c.relkind <> 'p'
        and c.oid in (select $1::oid union select relid::oid from pg_partition_tree($1::oid::regclass))
),
table_column as (
    select a.*, a.xmin::text as row_version
    from pg_attribute a
    where a.attrelid = $1::oid and a.attnum > 0 and not a.attisdropped
),
unique_index as (
    select i.indrelid, i.indexrelid, i.indisprimary, i.indisreplident, key.columns,
        json_build_object('name', quote_ident(c.relname), 'columns', key.columns) as description
    from pg_index i
    join pg_class c on c.oid = i.indexrelid
    cross join lateral (
        select json_agg(a.attname order by k.position) as columns, bool_and(a.attnotnull) as is_not_null
        from unnest(i.indkey::int2[]) with ordinality as k (attnum, position)
        join pg_attribute a on a.attrelid = i.indrelid and a.attnum = k.attnum
        where k.position <= i.indnkeyatts
    ) as key
    where i.indrelid in (select $1::oid union select oid from leaf)
        and i.indisunique and i.indimmediate and i.indisvalid
        and i.indpred is null and i.indexprs is null and key.is_not_null
)
select json_build_object(
    'name', t.oid::regclass::text,
    'is_table', t.relkind = 'p' or (t.relkind = 'r' and not exists (select from pg_inherits where inhparent = t.oid)),
    'estimated_rows', (select coalesce(sum(greatest(reltuples, 0)), 0)::int8 from leaf),
    -- A column's catalog row changes even if ALTER COLUMN … USING keeps its type.
    'schema_hash', encode(sha256(convert_to(concat_ws(
        ';',
        (select string_agg(concat_ws(' ', attname, atttypid, row_version), ',' order by attnum) from table_column),
        (select string_agg(oid::text, ',' order by oid) from leaf),
        case when not pg_is_in_recovery() then left(pg_walfile_name(pg_current_wal_lsn()), 8) end
    ), 'UTF8')), 'hex'),
    'columns', array(
        select json_build_object(
            'name', attname,
            'type_name', format_type(atttypid, atttypmod),
            'type_oid', atttypid::int8,
            'is_nullable', not attnotnull,
            'is_generated', attgenerated <> '',
            'dimensions', (select atttypmod from pg_type where oid = atttypid and typname in ('vector', 'halfvec') and atttypmod > 0)
        )
        from table_column
        order by attnum
    ),
    'unique_indexes', array(
        select description from unique_index where indrelid = t.oid order by indisprimary desc, indexrelid
    ),
    'leaves', array(
        select json_build_object(
            'name', l.oid::regclass::text,
            'new_index_name', quote_ident(left(l.relname, 40) || '_replica_identity'),
            'writes_wal', l.relkind = 'r' and l.relpersistence = 'p',
            'has_full_identity', l.relreplident = 'f',
            'identity', coalesce((
                select columns
                from unique_index
                where indrelid = l.oid
                    and case l.relreplident when 'd' then indisprimary when 'i' then indisreplident else false end
            ), '[]'),
            'unique_indexes', array(select description from unique_index where indrelid = l.oid order by indexrelid)
        )
        from leaf l
        order by l.oid
    )
)::text
from pg_class t
where t.oid = $1::oid
