//! Limits and defaults shared by clients and servers. Where a limit is configurable on the
//! coordinator, the value here is its default. See `docs/reference/limits.md`.

/// Maximum length of a namespace name in UTF-8.
pub const MAX_NAMESPACE_BYTES: usize = 256;
/// Maximum length of an entry key in UTF-8.
pub const MAX_ENTRY_KEY_BYTES: usize = 512;
/// Maximum length of a collection name.
pub const MAX_COLLECTION_NAME_BYTES: usize = 48;
/// Maximum length of a group or worker name.
pub const MAX_MEMBER_NAME_BYTES: usize = 63;
/// Maximum dimensions of a vector, as limited by pgvector's storage format.
pub const MAX_DIMENSIONS: u32 = 16_000;
/// Maximum dimensions of a float32 vector in an HNSW index.
pub const MAX_HNSW_DIMENSIONS_FLOAT32: u32 = 2_000;
/// Maximum dimensions of a float16 vector in an HNSW index.
pub const MAX_HNSW_DIMENSIONS_FLOAT16: u32 = 4_000;
/// Maximum size of a request body after decompression. Imports are streamed and exempt.
pub const MAX_BODY_BYTES: usize = 32 * 1024 * 1024;
/// Maximum number of entries in one batch.
pub const MAX_BATCH_ENTRIES: usize = 1_000;
/// Maximum length of an entry's text in UTF-8.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024;
/// Keyword search sees this many characters of a value. The limit bounds the time that the
/// analysis of one value takes.
pub const MAX_INDEXED_TEXT_CHARS: usize = 100_000;
/// Maximum length of a search's `text` in UTF-8.
pub const MAX_SEARCH_TEXT_BYTES: usize = 16 * 1024;
/// Maximum number of words that a keyword search requires, in phrases and by `"match": "all"`. Each part
/// of an identifier counts, because it costs a pass over a candidate's positions.
pub const MAX_REQUIRED_WORDS: usize = 128;
/// Maximum size of an entry's metadata as compact JSON.
pub const MAX_METADATA_BYTES: usize = 64 * 1024;
/// Maximum nesting of objects and arrays in an entry's metadata, including the metadata itself.
/// Responses add a few levels, and common JSON parsers stop at 64 to 128.
pub const MAX_METADATA_DEPTH: usize = 32;
/// Maximum number of tags per entry.
pub const MAX_TAGS: usize = 256;
/// Maximum length of a tag in UTF-8.
pub const MAX_TAG_BYTES: usize = 256;
/// Maximum number of hits that a search may request.
pub const MAX_K: u32 = 1_000;
/// Largest `hnsw.ef_search` that pgvector accepts.
pub const MAX_EF: u32 = 1_000;
/// Maximum number of namespaces listed in one search.
pub const MAX_SEARCH_NAMESPACES: usize = 1_000;
/// Maximum number of searches in one batch.
pub const MAX_BATCH_SEARCHES: usize = 32;
/// Default `max_staleness_ms` of a search with `eventual` consistency.
pub const DEFAULT_MAX_STALENESS_MS: u32 = 10_000;
/// Maximum number of queries in one recall measurement.
pub const MAX_RECALL_SAMPLE: u32 = 1_000;
/// Maximum nesting depth of a filter.
pub const MAX_FILTER_DEPTH: usize = 5;
/// Maximum number of conditions in a filter.
pub const MAX_FILTER_CONDITIONS: usize = 64;
/// Maximum number of values in one `in`, `not_in`, `any` or `all` list.
pub const MAX_FILTER_LIST_VALUES: usize = 10_000;
/// Maximum total number of values in a filter's metadata lists.
pub const MAX_FILTER_TOTAL_VALUES: usize = 20_000;
/// Maximum size of a filter's conditions as JSON, which is sent to every shard. A list's path
/// counts once more per value, because it is sent with each value.
pub const MAX_FILTER_BYTES: usize = 1024 * 1024;
/// Maximum total number of path segments in a filter's `exists`, `prefix`, `contains` and `range`
/// conditions, counting each bound of a range separately.
///
/// Each segment is inlined in the SQL text, which repeats the filter twice per table. Planning a
/// statement takes many times its length in memory.
pub const MAX_FILTER_PATH_SEGMENTS: usize = 512;
/// Maximum number of zeros that an entry's metadata may gain when its numbers are expanded.
/// PostgreSQL prints numbers such as `1e-300` without an exponent.
pub const MAX_METADATA_ZEROS: usize = 256 * 1024;
/// Maximum length of a cron schedule.
pub const MAX_SCHEDULE_BYTES: usize = 1_000;
/// Maximum number of entries on one page of a listing.
pub const MAX_PAGE_ENTRIES: u32 = 1_000;
/// Maximum `limit` of a count with `group_by`.
pub const MAX_COUNT_GROUPS: u32 = 1_000;
/// Default `limit` of a count with `group_by`.
pub const DEFAULT_COUNT_GROUPS: u32 = 20;
/// A page ends early once its values reach this total size.
pub const MAX_PAGE_VALUE_BYTES: usize = 16 * 1024 * 1024;
/// Maximum `limit` of a delete by filter.
pub const MAX_DELETE_ENTRIES: u32 = 100_000;
/// Maximum number of entries that a delete without a `limit` removes in one transaction.
pub const DELETE_BATCH_ENTRIES: usize = 1_000;
/// Maximum number of entries that the filter of an update may match.
pub const MAX_UPDATE_ENTRIES: u32 = 100_000;
/// Deadline of a request that does not specify one. It outlasts an election or a failover, for
/// which a request may have to wait.
pub const DEFAULT_DEADLINE_MS: u64 = 5_000;
/// Longest deadline that a client may request.
pub const MAX_DEADLINE_MS: u64 = 60_000;
/// Default timeout for a client that stops sending or receiving.
pub const DEFAULT_IDLE_TIMEOUT_MS: u64 = 60_000;
/// Maximum length of an `Idempotency-Key` header.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;
/// Maximum length of a line in an import or backup. This fits the largest entry even if every
/// character is escaped as `\uXXXX`.
pub const MAX_IMPORT_LINE_BYTES: usize = 8 * 1024 * 1024;
/// Valid rebalance thresholds: the tolerated deviation from the mean load, as a fraction.
pub const REBALANCE_THRESHOLD_RANGE: std::ops::RangeInclusive<f64> = 0.01..=1.0;
/// Maximum number of concurrent shard moves and resharding jobs that involve one group. Further ones are queued.
pub const MAX_MOVES_PER_GROUP: usize = 2;
/// Maximum number of concurrent moves that a rebalance may request.
pub const MAX_PARALLEL_MOVES: u32 = 100;
/// Valid lengths of the window in which a scheduled rebalance may start moves: up to 1 week.
pub const REBALANCE_WINDOW_MINUTES_RANGE: std::ops::RangeInclusive<u32> = 1..=10_080;
/// Maximum number of workers in a group. More standbys would add cost to every write for little gain.
pub const MAX_REPLICAS: u32 = 5;
/// Maximum number of shards in a cluster.
pub const MAX_SHARDS: u32 = 9_999;
/// Maximum number of shards that one request can spread a namespace over.
pub const MAX_SPREAD_SHARDS: u32 = 32;
/// Maximum length of a managed server's data directory path if the server needs a Unix socket, as
/// members of groups with standbys do. The path plus `.sock/.s.PGSQL.65535.lock` must fit in 103
/// bytes.
pub const MAX_DATA_DIR_PATH_BYTES: usize = 78;
