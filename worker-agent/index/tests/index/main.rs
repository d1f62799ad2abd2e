//! Tests the index against brute force, through its public API.

#![allow(clippy::unwrap_used)]

mod brute_force;
mod files;
mod filters;
mod isolation;
mod merges;
mod operations;
mod random;
mod recall;
mod table;
mod text;
mod vectors;
