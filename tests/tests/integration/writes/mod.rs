//! Writes: durability, deletes, imports and reference collections.

mod appends;
mod combined_writes;
mod crash_durability;
mod delete_validation;
mod disk_reserve;
mod embedders;
mod entries;
mod entry_fields;
mod event_log;
mod group_independence;
mod idempotency_record;
mod import_into_dropped_collection;
mod large_deletes;
mod namespace_quota;
mod quorum_durability;
mod reference_collections;
mod row_storage;
mod stale_etags;
mod update_and_aliases;
