//! All integration tests in one binary. Linking one binary per file would add minutes to the build.

mod api;
mod catalog;
mod cli;
mod ecosystem;
mod failover;
mod follow;
mod index_files;
mod moves;
mod namespaces;
mod network;
mod operations;
mod reshard;
mod search;
mod security;
mod text;
mod writes;
