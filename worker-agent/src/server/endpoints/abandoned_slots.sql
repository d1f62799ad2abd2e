-- Drops a standby's inactive move slots, with the table synchronization slots of their initial copies.
with slots as materialized (select slot_name, active from pg_replication_slots where database = current_database())
select slot_name::text, pg_drop_replication_slot(slot_name)
  from slots
 where pg_is_in_recovery() and not active
   and (slot_name like 'atoll\_move\_%' or slot_name like 'pg\_%\_sync\_%')
   and exists (select from slots where slot_name like 'atoll\_move\_%')
