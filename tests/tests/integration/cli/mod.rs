//! The `atoll` command line.

mod benchmark;
mod commands;
mod dev_offline;
mod dev_restart;
mod entries;
mod import_documents;
