//! Tests the indexes against brute force, through its public API.

#![allow(clippy::unwrap_used)]

mod brute_force;
mod operations;
mod recall;
mod text;
