//! Test data, and a brute-force oracle for nearest-neighbour searches.

pub mod oracle;
pub mod seeded;
pub mod wordnet;
