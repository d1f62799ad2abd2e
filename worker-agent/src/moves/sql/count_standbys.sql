-- Returns the number of standbys that this server may have.
select greatest(
    (select count(*) from atoll.known_standbys group by timeline order by 1 desc limit 1),
    -- A standby may have been down since before a failover. One of the earlier standbys is now the primary.
    (select count(distinct standby) - 1 from atoll.known_standbys),
    0)
