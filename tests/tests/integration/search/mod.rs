//! Search: correctness, indexes, filters, caching and standby reads.

mod client_disconnect;
mod concurrent_writes;
mod correctness;
mod explain_quoting;
mod filter_semantics;
mod filtered_search;
mod grouping_and_offset;
mod hnsw_index;
mod index_fallbacks;
mod index_freshness;
mod index_recall;
mod index_status;
mod option_combinations;
mod read_your_writes;
mod recall_measurement;
mod result_cache;
mod shared_cache;
mod standby_reads;
