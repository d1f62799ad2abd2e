do $$
begin
    -- Releases the lock of a follower that was killed during a long statement.
    begin
        set client_connection_check_interval = '1s';
    exception when undefined_object or invalid_parameter_value then
        null;
    end;

    -- PostgreSQL logs 2 lines for every peek and every advance.
    begin
        set log_min_messages = 'fatal';
    exception when insufficient_privilege then
        null;
    end;
end
$$
