//! Prefixes, pages and the namespace directory.

mod directory;
mod many_shards;
