-- Lists the tables that coordinators can write to, in the order in which a writer locks them, and
-- whether an index is being built on each. $1 is the schema of the reference collections, $2 the
-- idempotency table, and $3 the start of the comment that marks a move's copy. A copy accepts writes
-- only after its takeover.
select format('%I.%I', n.nspname, c.relname),
       c.oid in (select relid from pg_stat_progress_create_index where datname = current_database())
  from pg_namespace n
  join pg_class c on c.relnamespace = n.oid and c.relkind in ('r', 'p')
 where n.oid in (select s.oid
                   from pg_namespace s,
                        substring(obj_description(s.oid, 'pg_namespace') from '^' || $3 || ' ([0-9]+)') as copied_by
                  where (s.nspname ~ '^s[0-9]+_g[0-9]+$' or s.nspname::text = $1)
                    and (copied_by is null or copied_by in (select move_id::text from atoll.moves where taken_over)))
 order by n.nspname, c.relname::text <> $2, c.relname
