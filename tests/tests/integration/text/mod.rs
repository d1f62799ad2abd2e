//! Keyword and hybrid search. The tests in `search/` cover their freshness and their fallbacks.

mod differential;
mod languages_and_settings;
mod scifact;
