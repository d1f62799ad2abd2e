//! `atoll plan`: estimates the cluster that a collection needs, without contacting a cluster.

mod layout;
mod sizes;

use crate::commands::data::collection::VECTOR_TYPES;
use crate::commands::one_of;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, pluralize};
use atoll_proto::types::limits;
use atoll_proto::{CollectionSettings, IndexKind, VectorType};
use clap::value_parser;
use layout::{CapacityPlan, Footprint, PlanInput};
use serde_json::json;
use sizes::EntryShape;

const AFTER_HELP: &str = "\
The command needs no cluster. It sizes storage and memory, but not CPU: use `atoll-bench` for that.

Examples:
  atoll plan --entries 100M --dimensions 768 --writes-per-second 1000
  atoll plan --entries 1.5B --dimensions 384 --replicas 3 --server-memory-gib 256
  atoll plan --entries 500k --dimensions 1536 --vector-type float16 --index-kind hnsw";

/// Arguments of `atoll plan`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct PlanArgs {
    /// Number of entries. The suffixes k, M and B mean thousand, million and billion.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    entries: u64,
    /// Number of vector dimensions.
    #[arg(long, value_name = "N")]
    dimensions: u32,
    /// Storage type of vectors.
    #[arg(long, default_value = "float32", value_parser = one_of::<VectorType>(VECTOR_TYPES))]
    vector_type: VectorType,
    /// Type of vector index.
    #[arg(long, default_value = "quantized", value_parser = one_of::<IndexKind>(&["quantized", "hnsw", "none"]))]
    index_kind: IndexKind,
    /// Include a text index for keyword search.
    #[arg(long)]
    text_index: bool,
    /// Average size of a value.
    #[arg(long, value_name = "BYTES", default_value_t = 500, value_parser = up_to(limits::MAX_VALUE_BYTES))]
    value_bytes: u64,
    /// Average size of an entry's metadata and tags, as compact JSON.
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = up_to(limits::MAX_METADATA_BYTES))]
    metadata_bytes: u64,
    /// Average size of a key.
    #[arg(long, value_name = "BYTES", default_value_t = 36, value_parser = up_to(limits::MAX_ENTRY_KEY_BYTES))]
    key_bytes: u64,
    /// Average size of a namespace's name.
    #[arg(long, value_name = "BYTES", default_value_t = 16, value_parser = up_to(limits::MAX_NAMESPACE_BYTES))]
    namespace_bytes: u64,
    /// Daily average of write requests with an idempotency key. The Python client always sends one.
    #[arg(long, value_name = "N", default_value_t = 0)]
    writes_per_second: u32,
    /// Number of workers per group: one primary and its standbys.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(1..=5))]
    replicas: u64,
    /// Memory of each worker's server.
    #[arg(long, value_name = "GIB", default_value_t = 64, value_parser = value_parser!(u32).range(1..))]
    server_memory_gib: u32,
    /// Disk space of each worker's server.
    #[arg(long, value_name = "GIB", default_value_t = 1_024, value_parser = value_parser!(u32).range(1..))]
    server_disk_gib: u32,
}

/// Prints the plan. Fails if no collection can have these settings, or if no layout fits.
pub(crate) fn run(args: &PlanArgs, output: &CliOutput) -> Result<(), CommandError> {
    let input = args.input()?;
    if input.usable_disk_bytes() == 0 {
        return Err(CommandError::Failed(format!(
            "a disk of {} has no space for shards, because {} is reserved for WAL and {} % stays free; raise \
             --server-disk-gib",
            format_bytes(input.server_disk_bytes),
            format_bytes(layout::WAL_BYTES),
            layout::FREE_DISK_PERCENT
        )));
    }

    let Some(plan) = CapacityPlan::new(&input) else {
        return Err(CommandError::Failed(format!(
            "the entries do not fit in {} shards on such servers; raise --server-memory-gib or --server-disk-gib, \
             or divide the entries among several clusters",
            limits::MAX_SHARDS
        )));
    };

    let assumptions = assumptions(&input);
    if output.json {
        let mut document = json!(plan);
        document["input"] = json!(input);
        document["assumptions"] = json!(assumptions);
        return output.print_line(document);
    }

    output.print_line(format_args!("{}\n\nAssumptions:\n- {}", format_plan(&plan), assumptions.join("\n- ")))
}

impl PlanArgs {
    fn input(&self) -> Result<PlanInput, CommandError> {
        let mut settings = CollectionSettings::memory_entries();
        settings.dimensions = Some(self.dimensions);
        settings.vector_type = self.vector_type;
        settings.index.kind = self.index_kind;
        settings.validate().map_err(|error| CommandError::Usage(error.to_string()))?;

        Ok(PlanInput {
            entries: self.entries,
            shape: EntryShape {
                dimensions: self.dimensions.into(),
                vector_type: self.vector_type,
                namespace_bytes: self.namespace_bytes,
                key_bytes: self.key_bytes,
                value_bytes: self.value_bytes,
                metadata_bytes: self.metadata_bytes,
            },
            index_kind: self.index_kind,
            text_index: self.text_index,
            writes_per_second: self.writes_per_second,
            replicas: self.replicas,
            server_memory_bytes: u64::from(self.server_memory_gib) << 30,
            server_disk_bytes: u64::from(self.server_disk_gib) << 30,
        })
    }
}

fn format_plan(plan: &CapacityPlan) -> String {
    let row = |name: &str, bytes: fn(Footprint) -> u64| {
        let sizes = [plan.data, plan.server, plan.server_peak, plan.server_limit].map(bytes);
        let cells: Vec<String> = std::iter::once(name.to_owned()).chain(sizes.map(format_bytes)).collect();
        (sizes[0] > 0).then_some(cells)
    };

    let rows = [
        row("disk", |footprint| footprint.disk_bytes),
        row("idempotency records", |footprint| footprint.idempotency_bytes),
        row("index files", |footprint| footprint.index_file_bytes),
        row("scan cache", |footprint| footprint.scanned_bytes),
        row("HNSW cache", |footprint| footprint.hnsw_bytes),
    ];

    let header = ["RESOURCE", "ONE COPY>", "PER SERVER>", "WHILE RESHARDING>", "SERVER LIMIT>"];
    let limit = plan.limited_by.map(|resource| format!(", limited by {resource}")).unwrap_or_default();
    format!(
        "{} on {} ({}){limit}\n\n{}",
        pluralize(plan.shards, "shard"),
        pluralize(plan.groups, "group"),
        pluralize(plan.workers, "worker"),
        format_table(&header, rows.into_iter().flatten())
    )
}

fn assumptions(input: &PlanInput) -> Vec<String> {
    let EntryShape { namespace_bytes, key_bytes, value_bytes, metadata_bytes, .. } = input.shape;
    vec![
        format!(
            "Average bytes, uncompressed: namespace {namespace_bytes}, key {key_bytes}, value {value_bytes}, \
             metadata {metadata_bytes}."
        ),
        format!(
            "There are {} writes per second with an idempotency key. Each stores {} bytes for {} hours.",
            input.writes_per_second,
            sizes::IDEMPOTENCY_RECORD_BYTES,
            layout::IDEMPOTENCY_HOURS
        ),
        format!(
            "There are at least {} shards, each with at most {} entries and {}.",
            layout::MIN_SHARDS,
            layout::MAX_SHARD_ENTRIES,
            format_bytes(layout::MAX_SHARD_BYTES)
        ),
        "Every namespace is much smaller than a shard, or is spread over several.".to_owned(),
        format!("Sizes per server include {} % for dead rows and uneven shards.", layout::SLACK_PERCENT),
        format!("Each server has headroom for {} more shards, for moves and resharding.", layout::HEADROOM_SHARDS),
        format!(
            "A server has {} of disk, which includes the index files. WAL takes {}, and {} % stays free.",
            format_bytes(input.server_disk_bytes),
            format_bytes(layout::WAL_BYTES),
            layout::FREE_DISK_PERCENT
        ),
        format!(
            "A server has {} of memory, of which {} % caches the scanned 1-bit codes or the HNSW indexes.",
            format_bytes(input.server_memory_bytes),
            layout::CACHE_PERCENT
        ),
        "Searches are fastest if all index files fit in the page cache. The plan does not require that.".to_owned(),
    ]
}

fn up_to(max: usize) -> clap::builder::RangedU64ValueParser<u64> {
    value_parser!(u64).range(0..=max as u64)
}

/// Parses a positive count such as `5000`, `20k`, `100M` or `1.5B`.
fn parse_count(text: &str) -> Result<u64, String> {
    let lowercase = text.to_ascii_lowercase();
    let scaled = |(suffix, factor): (char, f64)| Some((lowercase.strip_suffix(suffix)?, factor));
    let suffixes = [('k', 1e3), ('m', 1e6), ('b', 1e9)];
    let (number, factor) = suffixes.into_iter().find_map(scaled).unwrap_or((lowercase.as_str(), 1.0));

    match number.parse::<f64>().map(|number| number * factor) {
        Ok(count) if count.is_finite() && count >= 1.0 => Ok(count.round() as u64),
        Ok(_) | Err(_) => Err("expected a positive number such as 5000, 20k, 100M or 1.5B".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_accept_suffixes() {
        for (text, count) in [("5000", 5_000), ("20k", 20_000), ("100M", 100_000_000), ("1.5B", 1_500_000_000)] {
            assert_eq!(parse_count(text), Ok(count));
        }
        for text in ["", "0", "-1k", "M", "1T", "inf", "NaN"] {
            assert!(parse_count(text).is_err(), "{text}");
        }
    }
}
