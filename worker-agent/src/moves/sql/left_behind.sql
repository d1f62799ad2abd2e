-- Lists user objects in schema $1, and user objects that depend on its managed tables $2.
-- Indexes and privileges are ignored, because dropping them loses no data.
with ours as (select c.oid, c.relname
                from pg_class c
               where c.relnamespace = to_regnamespace($1) and c.relkind = 'r' and c.relname::text = any ($2)),
found (class, object, part) as (
    select classid, objid, 0
      from pg_depend
     where refclassid = 'pg_namespace'::regclass and refobjid = to_regnamespace($1)
       and classid not in ('pg_default_acl'::regclass, 'pg_statistic_ext'::regclass)
       and (classid <> 'pg_class'::regclass or objid not in (select oid from ours))
    union
    select classid, objid, 0
      from pg_depend
     where refclassid = 'pg_class'::regclass and refobjid in (select oid from ours)
       and classid in ('pg_policy'::regclass, 'pg_proc'::regclass, 'pg_trigger'::regclass)
       and not (classid = 'pg_trigger'::regclass and objid in (
                select oid from pg_trigger where tgfoid in ('atoll.set_written'::regproc, 'atoll.record_deletes'::regproc)))
    union
    select 'pg_class'::regclass, r.ev_class, 0
      from pg_depend d
      join pg_rewrite r on d.classid = 'pg_rewrite'::regclass and d.objid = r.oid
     where d.refclassid = 'pg_class'::regclass and d.refobjid in (select oid from ours)
    union
    select 'pg_constraint'::regclass, k.oid, 0
      from pg_constraint k
      join ours on ours.oid in (k.conrelid, k.confrelid)
     where k.contype = 'f'
    union
    select 'pg_publication'::regclass, p.oid, 0
      from pg_publication p
      join pg_publication_rel r on r.prpubid = p.oid
     where r.prrelid in (select oid from ours) and p.pubname !~ '^atoll_move_[0-9]+$'
    union
    select 'pg_class'::regclass, a.attrelid, a.attnum
      from pg_attribute a
      join ours on ours.oid = a.attrelid and ours.relname <> '_idempotency'
     where a.attnum > 0 and not a.attisdropped
       and a.attname not in ('namespace', 'key', 'value', 'metadata', 'tags', 'embedding', 'version', 'created_at', 'updated_at', 'expires_at', 'ttl_seconds', 'written'))
select pg_describe_object(class, object, part) from found order by 1 limit 10
