//! Stored entries of several shards, taken at random.

use super::super::Searcher;
use super::super::part::scopes;
use crate::error::RequestError;
use crate::targets::{Place, Target, read_at};
use crate::workers::knn::Scope;
use crate::workers::sampled_entries::{self, Draw, SampledEntry};
use atoll_proto::Namespace;
use futures::{StreamExt, TryStreamExt, stream};
use rand::distr::Distribution;
use rand::distr::weighted::WeightedIndex;
use rand::seq::SliceRandom;
use tokio::time::Instant;

/// Shards that are asked at once.
const PARALLEL: usize = 2;

impl Searcher {
    /// Takes up to `count` entries with vectors of these namespaces, or of all: each of a shard at random, in proportion to rows. Where
    /// shards have fewer than was thought, others make up for it.
    pub(super) async fn sample(
        &self,
        target: &Target,
        namespaces: Option<&[Namespace]>,
        count: u32,
        deadline: Instant,
    ) -> Result<Vec<SampledEntry>, RequestError> {
        let scope = match namespaces {
            Some(namespaces) => Scope::Namespaces(namespaces.to_vec()),
            None => Scope::All,
        };
        let mut parts: Vec<Part> = scopes(target, &scope)?
            .into_iter()
            .map(|(route, scope)| {
                let namespaces = match scope {
                    Scope::Namespaces(namespaces) => Some(namespaces),
                    Scope::Prefix(_) | Scope::All => None,
                };
                let rows = self.facts.rows(target.table_of(route), &target.name, namespaces.as_deref());
                // One that was not counted since it was written to is not empty.
                let weight = rows.unwrap_or(1).max(1);
                Part { place: target.place(&self.workers, route), namespaces, rows, weight, taken: Vec::new() }
            })
            .collect();
        loop {
            let taken: usize = parts.iter().map(|part| part.taken.len()).sum();
            let weights: Vec<u64> = parts.iter().map(|part| part.weight).collect();
            let shares = shares(&weights, count.saturating_sub(taken as u32));
            let asked = parts.iter_mut().zip(shares).filter(|(_, share)| *share > 0);
            let taking: Vec<_> = asked.map(|(part, share)| self.take_more(part, share, deadline)).collect();
            if taking.is_empty() {
                break;
            }
            stream::iter(taking).buffer_unordered(PARALLEL).try_collect::<()>().await?;
        }
        let mut entries: Vec<SampledEntry> = parts.into_iter().flat_map(|part| part.taken).collect();
        entries.shuffle(&mut rand::rng());
        Ok(entries)
    }

    /// Takes so many more of a part: all of them anew, so that none comes twice.
    async fn take_more(&self, part: &mut Part, more: u32, deadline: Instant) -> Result<(), RequestError> {
        let count = part.taken.len() as u32 + more;
        let draw = Draw { namespaces: part.namespaces.as_deref(), rows: part.rows, count };
        let take =
            |place: Place| async move { sampled_entries::entries(&place.pool, &place.table, draw, deadline).await };
        let (place, taken) = read_at(&self.views, &self.workers, &part.place, deadline, take).await;
        part.taken = taken.map_err(|error| place.read_error(error))?;
        if part.taken.len() < count as usize {
            part.weight = 0;
        }
        Ok(())
    }
}

/// One shard's part of what is sampled.
struct Part {
    place: Place,
    namespaces: Option<Vec<Namespace>>,
    rows: Option<u64>,
    /// How likely an entry is one of its own, against other parts: its rows, as far as known; 0 once it has no more.
    weight: u64,
    taken: Vec<SampledEntry>,
}

/// Of which parts so many entries are to be, each at random; none of any if all weigh nothing.
fn shares(weights: &[u64], entries: u32) -> Vec<u32> {
    let mut shares = vec![0; weights.len()];
    if let Ok(parts) = WeightedIndex::new(weights) {
        parts.sample_iter(rand::rng()).take(entries as usize).for_each(|part: usize| shares[part] += 1);
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_gives_as_many_as_it_has_rows() {
        let of_parts = shares(&[9_000_000, 0, 900_000, 1, 1, 1, 1], 1_000);
        assert_eq!(of_parts.iter().sum::<u32>(), 1_000);
        assert!((800..=990).contains(&of_parts[0]) && of_parts[1] == 0, "{of_parts:?}");
        assert!(of_parts[3..].iter().sum::<u32>() < 4, "small ones are left out: {of_parts:?}");
    }

    #[test]
    fn where_nothing_is_left_nothing_is_asked_for() {
        assert_eq!(shares(&[0, 0], 5), [0, 0]);
        assert!(shares(&[], 5).is_empty());
        assert_eq!(shares(&[7], 0), [0]);
    }
}
