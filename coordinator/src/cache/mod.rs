//! The search result cache and its optional shared tier.

pub mod results;
pub mod shared;
