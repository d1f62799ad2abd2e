//! Tests of PostgreSQL supervision, connections, roles and privileges.

mod connection_reuse;
mod coordinator_privileges;
mod hosted_database;
mod limited_privileges;
mod newer_data;
mod probes;
mod supervision;
mod visible_lsn;
