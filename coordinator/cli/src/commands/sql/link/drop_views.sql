-- Drops the link's views. Fails if a user's object depends on one.
do $$
declare
    view_name text;
begin
    for view_name in select unnest(views) from _link loop
        execute format('drop view if exists %I.%I', current_setting('atoll_link.schema'), view_name);
    end loop;
end $$
