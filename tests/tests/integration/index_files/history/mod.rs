//! Checks histories of concurrent writes and indexed searches under every fault that could make an index
//! miss a write. They include each trap in `docs/explanation/saved-indexes.md`.

mod cluster_faults;
mod recorder;
mod server_traps;
mod standby_traps;
