//! The life cycle of the PostgreSQL server: installation, `initdb`, configuration, supervision and
//! health checks. For an external server, [`endpoints`] finds the primary.

pub mod account;
pub mod ballast;
pub mod bootstrap;
pub mod credential_reload;
pub mod data_files;
pub mod disk_monitor;
pub mod endpoints;
pub mod health;
pub mod idle_connection;
pub mod info;
pub mod init;
pub mod install;
pub mod layout;
pub mod migrations;
pub mod pgbackrest;
pub mod process;
pub mod roles;
pub mod run_state;
pub mod settings;
pub(crate) mod stale_processes;
pub mod supervisor;
pub mod tls;
pub mod validation;
