-- Lets pg_rewind skip WAL segments. See docs/explanation/adr/0036-rewind-only-the-needed-wal.md.
--
-- pg_rewind searches only pg_catalog and passes the length as an integer, so it calls this overload of the
-- built-in function. A null result means that the file no longer exists. Without the two settings, the
-- overload behaves like the built-in function, whose privileges always apply.
create or replace function pg_catalog.pg_read_binary_file(path text, start bigint, length integer, missing_ok boolean)
returns bytea
language sql
return case
    when path !~ '^pg_wal/[0-9A-F]{24}$' then pg_catalog.pg_read_binary_file(path, start, length::bigint, missing_ok)
    -- A segment's name ends with the high 32 bits of its LSN, and 8 digits for the next 8 bits.
    when ('x' || substr(path, 16, 8) || right(path, 2))::bit(40)::bigint
         not between current_setting('atoll.rewind_first_segment', true)::bigint
                 and current_setting('atoll.rewind_last_segment', true)::bigint then null
    else pg_catalog.pg_read_binary_file(path, start, length::bigint, missing_ok)
end;
