//! Samples stored entries across shards, to use their vectors as queries for recall measurement.

use super::RecallMonitor;
use crate::routing::error::RequestError;
use crate::routing::layout::split_scope_by_shard;
use crate::routing::scope::{CollectionScope, ShardTarget, read_with_retry};
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::sample::entries::{EntrySampleSpec, SampledEntry, sample_entries};
use atoll_proto::Namespace;
use futures::{StreamExt, TryStreamExt, stream};
use rand::distr::Distribution;
use rand::distr::weighted::WeightedIndex;
use rand::seq::SliceRandom;
use tokio::time::Instant;

/// The number of shards that are sampled concurrently.
const MAX_CONCURRENT_SHARDS: usize = 2;

impl RecallMonitor {
    /// Returns up to `count` random entries with vectors from `namespaces`, or from all namespaces
    /// if `None`.
    ///
    /// Shards contribute in proportion to their row counts. If a shard has fewer entries than
    /// estimated, the others make up the difference.
    pub(super) async fn sample_entries(
        &self,
        scope: &CollectionScope,
        namespaces: Option<&[Namespace]>,
        count: u32,
        deadline: Instant,
    ) -> Result<Vec<SampledEntry>, RequestError> {
        let mut shards = self.empty_samples(scope, namespaces)?;

        loop {
            let sampled_count: usize = shards.iter().map(|shard| shard.entries.len()).sum();
            let weights: Vec<u64> = shards.iter().map(|shard| shard.weight).collect();
            let counts = allocate_by_weight(&weights, count.saturating_sub(sampled_count as u32));

            let selected = shards.iter_mut().zip(counts).filter(|(_, additional)| *additional > 0);
            let reads: Vec<_> =
                selected.map(|(shard, additional)| self.sample_more(shard, additional, deadline)).collect();
            if reads.is_empty() {
                break;
            }

            stream::iter(reads).buffer_unordered(MAX_CONCURRENT_SHARDS).try_collect::<()>().await?;
        }

        let mut entries: Vec<SampledEntry> = shards.into_iter().flat_map(|shard| shard.entries).collect();
        entries.shuffle(&mut rand::rng());
        Ok(entries)
    }

    /// Returns an empty sample for each shard that stores some of `namespaces`.
    fn empty_samples(
        &self,
        scope: &CollectionScope,
        namespaces: Option<&[Namespace]>,
    ) -> Result<Vec<ShardSample>, RequestError> {
        let search_scope = match namespaces {
            Some(namespaces) => SearchScope::Namespaces(namespaces.to_vec()),
            None => SearchScope::All,
        };

        let mut shards = Vec::new();
        for (route, part) in split_scope_by_shard(scope, &search_scope)? {
            let namespaces = match part {
                SearchScope::Namespaces(namespaces) => Some(namespaces),
                SearchScope::Prefix(_) | SearchScope::All => None,
            };
            let estimated_rows =
                self.statistics.rows(scope.table_shard(route), scope.collection.table_name(), namespaces.as_deref());
            // The count may be stale, so a shard that is reported as empty still gets a weight.
            let weight = estimated_rows.unwrap_or(1).max(1);

            let target = scope.shard_target(&self.workers, route);
            shards.push(ShardSample { target, namespaces, estimated_rows, weight, entries: Vec::new() });
        }

        Ok(shards)
    }

    /// Grows a shard's sample by `additional` entries. Replaces the whole sample, so that it has no
    /// duplicates.
    async fn sample_more(
        &self,
        shard: &mut ShardSample,
        additional: u32,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let count = shard.entries.len() as u32 + additional;
        let spec =
            EntrySampleSpec { namespaces: shard.namespaces.as_deref(), estimated_rows: shard.estimated_rows, count };

        let read =
            |target: ShardTarget| async move { sample_entries(&target.pool, &target.table, spec, deadline).await };
        let (target, entries) =
            read_with_retry(&self.routing_watch, &self.workers, &shard.target, deadline, read).await;

        shard.entries = entries.map_err(|error| target.read_error(error))?;
        if shard.entries.len() < count as usize {
            shard.weight = 0;
        }

        Ok(())
    }
}

/// One shard's contribution to the sample.
struct ShardSample {
    target: ShardTarget,
    namespaces: Option<Vec<Namespace>>,
    estimated_rows: Option<u64>,
    /// The relative probability that an entry comes from this shard: its estimated row count, or 0
    /// once it is exhausted.
    weight: u64,
    entries: Vec<SampledEntry>,
}

/// Distributes `total` entries over the shards by weighted random choice. Returns all zeros if
/// every weight is zero.
fn allocate_by_weight(weights: &[u64], total: u32) -> Vec<u32> {
    let mut counts = vec![0; weights.len()];
    if let Ok(distribution) = WeightedIndex::new(weights) {
        distribution.sample_iter(rand::rng()).take(total as usize).for_each(|index: usize| counts[index] += 1);
    }

    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_is_proportional_to_weight() {
        let counts = allocate_by_weight(&[9_000_000, 0, 900_000, 1, 1, 1, 1], 1_000);
        assert_eq!(counts.iter().sum::<u32>(), 1_000);
        assert!((800..=990).contains(&counts[0]) && counts[1] == 0, "{counts:?}");
        assert!(counts[3..].iter().sum::<u32>() < 4, "small shards must rarely be chosen: {counts:?}");
    }

    #[test]
    fn allocation_is_zero_without_weights_or_demand() {
        assert_eq!(allocate_by_weight(&[0, 0], 5), [0, 0]);
        assert!(allocate_by_weight(&[], 5).is_empty());
        assert_eq!(allocate_by_weight(&[7], 0), [0]);
    }
}
