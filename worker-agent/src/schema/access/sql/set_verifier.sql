-- Sets a role's SCRAM verifier from session settings, which keeps it out of the statement text that
-- PostgreSQL logs. The handler discards the error's context, which would quote the statement.
do $$ begin
    execute format('alter role %I password %L', current_setting('atoll_sql.role'), current_setting('atoll_sql.verifier'));
    perform set_config('atoll_sql.verifier', '', false);
exception when others then
    raise exception using errcode = sqlstate, message = sqlerrm;
end $$
