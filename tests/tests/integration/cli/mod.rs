//! The `atoll` command line.

mod bench;
mod commands;
mod dev_offline;
mod dev_restart;
