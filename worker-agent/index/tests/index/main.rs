//! Tests the index against brute force, through its public API.

#![allow(clippy::unwrap_used)]

mod brute_force;
mod cache;
mod files;
mod filters;
mod isolation;
mod lists;
mod merges;
mod operations;
mod random;
mod recall;
mod table;
mod text;
mod vectors;
