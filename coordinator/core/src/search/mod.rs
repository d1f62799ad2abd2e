//! The pure logic of a search. `docs/explanation/search.md` describes the whole request path.
//!
//! - Planning: [`params`], [`plan`], [`prefilter`], and the estimates of [`sample`] and
//!   [`selectivity`].
//! - Execution: [`bounds`] selects candidates and decides whether a result is complete;
//!   [`distance`], [`grouping`] and [`merge`] re-rank.
//! - Text: [`bm25`] weights the terms of a keyword search, and [`shortlist`] keeps its best rows.
//! - [`rescore`] fuses the rankings of a hybrid search, and prefers recent entries.
//! - Diagnostics: [`recall`] and [`recall_estimate`] measure recall; [`warnings`] and [`pg_plan`]
//!   produce the warnings of an explained search.

pub mod bm25;
pub mod bounds;
pub mod distance;
pub mod grouping;
pub mod merge;
pub mod params;
pub mod pg_plan;
pub mod plan;
pub mod prefilter;
pub mod recall;
pub mod recall_estimate;
pub mod rescore;
pub mod sample;
pub mod selectivity;
pub mod shortlist;
pub mod warnings;
