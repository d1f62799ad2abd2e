//! Detects manual changes to Atoll's tables, repairs the safe ones, and reports the rest.

mod compare;
pub(crate) mod monitor;
