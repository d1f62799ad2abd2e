-- Returns the statements that reserve 3 kinds of functions for role $1: those that take advisory
-- locks, those that write WAL without needing any privilege, and the one that exports a snapshot.
-- Sessions that pass a snapshot on could keep it indefinitely, each in a short transaction.
select format('grant execute on function %1$s to %2$I; revoke execute on function %1$s from public', oid::regprocedure, $1::text)
  from pg_proc
 where pronamespace = 'pg_catalog'::regnamespace
   and proname ~ '^pg_((try_)?advisory_(xact_)?lock(_shared)?|logical_emit_message|export_snapshot)$'
   and has_function_privilege('public', oid, 'execute')
