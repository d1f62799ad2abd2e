-- Lists up to 10 of the tables $1 whose writes or deletes could go unnoticed.
select wanted.qualified_name
  from unnest($1::text[]) as wanted (qualified_name)
  left join pg_class c on c.oid = to_regclass(wanted.qualified_name)
 where not exists (select from pg_attribute where attrelid = c.oid and attname = 'written')
    or not exists (select from pg_trigger where tgrelid = c.oid and tgname = 'atoll_written' and tgenabled = 'A')
    or c.relname <> '_idempotency'
       and not exists (select from pg_trigger where tgrelid = c.oid and tgname = 'atoll_deleted' and tgenabled in ('O', 'A'))
 order by 1
 limit 10
