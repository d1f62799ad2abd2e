//! Test data, and brute-force oracles for vector and keyword searches.

pub mod bm25;
pub mod oracle;
pub mod seeded;
pub mod wordnet;
