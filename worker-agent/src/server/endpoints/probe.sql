select not pg_is_in_recovery() and not current_setting('default_transaction_read_only')::bool as accepts_writes,
       to_regclass('atoll.worker') is not null as has_claim,
       pg_is_in_recovery() and exists (
           select from pg_replication_slots where slot_name like 'atoll\_move\_%' and database = current_database()
       ) as has_abandoned_slots
