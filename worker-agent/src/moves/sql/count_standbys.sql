-- Returns the most standbys that any one primary has had.
with names as (
    -- A hidden standby is recorded again once the agent's user has pg_read_all_stats.
    select timeline,
           greatest(sum(standby_count) filter (where origin = 'hidden'),
                    sum(standby_count) filter (where origin <> 'hidden')) as standby_count
      from atoll.known_standbys
     group by timeline, application_name
)
select sum(standby_count)::int8 from names group by timeline order by 1 desc limit 1
