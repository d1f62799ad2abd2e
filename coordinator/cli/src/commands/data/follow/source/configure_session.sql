-- Overrides the defaults of the user and the database. An older server lacks some of these settings.
select set_config(name, value, false)
from pg_settings
join (values
    ('application_name', 'atoll import'),
    -- Keys are saved and decoded as text, which must not depend on the session.
    ('DateStyle', 'ISO'),
    ('TimeZone', 'UTC'),
    ('extra_float_digits', '3'),
    -- A row that a policy hides would lose its entry, so fail instead.
    ('row_security', 'off'),
    ('statement_timeout', '0'),
    ('transaction_timeout', '0'),
    ('idle_session_timeout', '0'),
    ('idle_in_transaction_session_timeout', '0'),
    ('default_transaction_isolation', 'read committed'),
    ('synchronous_commit', 'local'),
    -- Releases the lock of a follower whose host has disappeared.
    ('tcp_keepalives_idle', '30'),
    ('tcp_keepalives_interval', '10'),
    ('tcp_keepalives_count', '3')
) as wanted (name, value) using (name)
