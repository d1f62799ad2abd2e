//! Keyword and hybrid search. The tests in `search/` cover their freshness and their fallbacks.

mod analysis;
mod attribute_index;
mod differential;
mod highlights;
mod hybrid_pages;
mod languages_and_settings;
mod recency;
mod scifact;
mod value_filters;
