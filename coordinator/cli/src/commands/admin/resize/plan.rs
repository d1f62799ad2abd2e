//! Plans the splits that grow a cluster to a number of shards.
//!
//! Each round splits the shared shards with the most ring points, the largest first. The plan
//! depends only on the current shards, so an interrupted resize continues where it stopped.

use atoll_proto::ShardId;
use atoll_proto::api::admin::ShardInfo;
use atoll_proto::api::moves::{MoveKind, MoveShard};
use atoll_proto::types::limits::MAX_SHARDS;
use serde::Serialize;
use std::cmp::Reverse;

/// A shared shard, as it is before a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct SharedShard {
    /// `None` for a shard that an earlier round creates.
    pub(super) shard: Option<ShardId>,
    pub(super) ring_points: u32,
    /// The estimated size. A shard that has not been counted has 0 bytes.
    pub(super) bytes: u64,
}

/// The reason why no splits lead to the requested number of shards.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ResizeError {
    #[error("no shards are placed yet; see `atoll status`")]
    NotPlaced,
    #[error(
        "the cluster already has {current} shards, and shared shards cannot be merged; to use fewer servers, run \
         `atoll group drain`; to remove a namespace's own shards, run `atoll namespace spread` with `--shards 1`"
    )]
    Shrinks { current: usize },
    #[error("splits can grow this cluster to at most {max} shards; choose a smaller number")]
    TooMany { max: usize },
}

/// Changes `shards` as a resharding job will, unless they already include its result. Only the IDs,
/// ring points and sizes are updated.
pub(super) fn apply_job(shards: &mut Vec<ShardInfo>, kind: MoveKind, sources: &[MoveShard], targets: &[MoveShard]) {
    let includes = |side: &[MoveShard], id: ShardId| side.iter().any(|member| member.shard == id);
    let mut created: Vec<ShardId> = targets.iter().map(|target| target.shard).collect();
    created.retain(|id| shards.iter().all(|info| info.shard != *id));

    if let Some(source) = shards.iter_mut().find(|info| includes(sources, info.shard)) {
        let mut template = ShardInfo { ring_points: None, ..source.clone() };
        if kind == MoveKind::Split && !created.is_empty() {
            template.ring_points = source.ring_points.map(|points| points.div_ceil(2));
            source.ring_points = source.ring_points.map(|points| points / 2);
            source.bytes = source.bytes.map(|bytes| bytes / 2);
            template.bytes = source.bytes;
        }
        shards.extend(created.into_iter().map(|shard| ShardInfo { shard, ..template.clone() }));
    }

    shards.retain(|info| !includes(sources, info.shard) || includes(targets, info.shard));
}

/// Returns the shards to split in each round, so that the cluster has `target` shards. Dedicated
/// shards count toward `target`, but are never split.
pub(super) fn plan_rounds(shards: &[ShardInfo], target: usize) -> Result<Vec<Vec<SharedShard>>, ResizeError> {
    if shards.is_empty() {
        return Err(ResizeError::NotPlaced);
    }

    let mut missing = target.checked_sub(shards.len()).ok_or(ResizeError::Shrinks { current: shards.len() })?;
    let max_shards_from = |info: &ShardInfo| info.ring_points.unwrap_or(1) as usize;
    let max = shards.iter().map(max_shards_from).sum::<usize>().min(MAX_SHARDS as usize);
    if target > max {
        return Err(ResizeError::TooMany { max });
    }

    let shared_shard = |info: &ShardInfo| {
        Some(SharedShard { shard: Some(info.shard), ring_points: info.ring_points?, bytes: info.bytes.unwrap_or(0) })
    };
    let mut shared: Vec<SharedShard> = shards.iter().filter_map(shared_shard).collect();

    let mut rounds = Vec::new();
    while missing > 0 {
        shared.sort_by_key(|shard| Reverse((shard.ring_points, shard.bytes)));
        let widest = shared.iter().take_while(|shard| shard.ring_points == shared[0].ring_points).count();
        let round: Vec<SharedShard> = shared.drain(..widest.min(missing)).collect();

        for &SharedShard { shard, ring_points, bytes } in &round {
            debug_assert!(ring_points >= 2, "both halves of a split get a ring point");
            let kept = SharedShard { shard, ring_points: ring_points / 2, bytes: bytes / 2 };
            shared.extend([kept, SharedShard { shard: None, ring_points: ring_points.div_ceil(2), ..kept }]);
        }

        missing -= round.len();
        rounds.push(round);
    }

    Ok(rounds)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::Generation;

    /// Returns a shard, which is dedicated if it has no ring points.
    fn shard(id: u32, ring_points: Option<u32>, bytes: u64) -> ShardInfo {
        ShardInfo {
            shard: ShardId(id),
            group: "g1".to_owned(),
            generation: Generation(1),
            schema: String::new(),
            namespace: ring_points.is_none().then(|| "large".parse().unwrap()),
            ring_points,
            rows: None,
            bytes: Some(bytes),
            reclaimable_bytes: None,
            move_id: None,
        }
    }

    fn planned_ids(shards: &[ShardInfo], target: usize) -> Vec<Vec<Option<u32>>> {
        let rounds = plan_rounds(shards, target).unwrap();
        rounds.iter().map(|round| round.iter().map(|split| split.shard.map(|id| id.0)).collect()).collect()
    }

    #[test]
    fn each_round_splits_the_largest_shards_first() {
        let shards = [shard(0, Some(256), 100), shard(1, Some(256), 900)];
        assert!(planned_ids(&shards, 2).is_empty());
        assert_eq!(planned_ids(&shards, 3), [vec![Some(1)]]);
        assert_eq!(planned_ids(&shards, 7), [vec![Some(1), Some(0)], vec![Some(1), None, Some(0)]]);
    }

    #[test]
    fn interrupted_round_is_completed_first() {
        let shards = [shard(0, Some(256), 100), shard(1, Some(128), 500), shard(4, Some(128), 400)];
        assert_eq!(planned_ids(&shards, 5), [vec![Some(0)], vec![Some(1)]]);
    }

    #[test]
    fn split_in_progress_is_not_planned_again() {
        let mut shards = vec![shard(0, Some(256), 100), shard(1, Some(256), 900)];
        let targets = [1, 2].map(|id| MoveShard { shard: ShardId(id), group: "g1".to_owned() });
        // In the second iteration, the shards already include the job's result.
        for _ in 0..2 {
            apply_job(&mut shards, MoveKind::Split, &targets[..1], &targets);
            assert_eq!(planned_ids(&shards, 4), [vec![Some(0)]]);
        }
    }

    #[test]
    fn dedicated_shard_counts_but_is_not_split() {
        assert_eq!(planned_ids(&[shard(0, Some(256), 1), shard(3, None, 900)], 3), [vec![Some(0)]]);
    }

    #[test]
    fn unreachable_target_is_rejected() {
        let shards = [shard(0, Some(4), 0), shard(1, None, 0)];
        assert_eq!(plan_rounds(&shards, 1), Err(ResizeError::Shrinks { current: 2 }));
        assert_eq!(planned_ids(&shards, 5), [vec![Some(0)], vec![Some(0), None]]);
        assert_eq!(plan_rounds(&shards, 6), Err(ResizeError::TooMany { max: 5 }));
        assert_eq!(plan_rounds(&[], 4), Err(ResizeError::NotPlaced));
    }
}
