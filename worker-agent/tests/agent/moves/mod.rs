//! Tests of the agent's steps in shard moves.

mod concurrency;
mod durability;
mod stale_commands;
mod timeouts;
mod unknown_tables;
