//! Tests of the agent's steps in shard moves.

mod concurrency;
mod durability;
mod routed_copy;
mod stale_commands;
mod timeouts;
mod unknown_tables;
