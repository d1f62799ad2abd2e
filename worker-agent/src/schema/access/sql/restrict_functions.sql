-- Returns the statements that reserve 2 kinds of functions for role $1: those that take advisory
-- locks, and those that write WAL without needing any privilege.
select format('grant execute on function %1$s to %2$I; revoke execute on function %1$s from public', oid::regprocedure, $1::text)
  from pg_proc
 where pronamespace = 'pg_catalog'::regnamespace
   and proname ~ '^pg_((try_)?advisory_(xact_)?lock(_shared)?|logical_emit_message)$'
   and has_function_privilege('public', oid, 'execute')
