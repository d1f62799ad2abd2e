//! The statements that read and change Atoll's schemas and tables.

pub mod build_session;
pub mod catalog_copy;
pub mod ddl;
pub mod definitions;
pub mod existing;
pub mod expired_rows;
pub mod foreign_objects;
pub mod mirror;
pub mod move_records;
pub mod namespace_directory;
pub mod orphans;
pub mod provision;
pub mod table_spec;
pub(crate) mod table_versions;
