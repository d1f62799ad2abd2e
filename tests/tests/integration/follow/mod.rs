//! `atoll import` with `--mirror`, `--follow`, `--verify` and `--unfollow`, against a separate server.

mod changes;
mod faults;
mod fixture;
mod recovery;
mod sources;
