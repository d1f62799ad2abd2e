//! Chooses the next step for one table's `hnsw` or `vchordrq` index. No I/O and no clock.

use super::definition::{IndexDefinition, IndexMethod, IndexName};
use super::params::HnswParams;
use crate::schema::sql::existing::ExistingVectorIndex;
use atoll_proto::internal::agent::{DesiredCollection, HNSW_MIN_ROWS};
use atoll_proto::types::schedule::CronSchedule;
use std::collections::BTreeMap;

/// The plan for one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HnswPlan {
    /// Whether searches can use an HNSW index.
    pub(super) ready: bool,
    /// Whether the index is missing or outdated.
    pub(super) needs_build: bool,
    /// The next step. `None` if there is nothing to do, or a build is already running.
    pub(super) step: Option<HnswStep>,
}

/// One DDL statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HnswStep {
    Build(IndexDefinition),
    Drop(IndexName),
}

/// Plans a table with `rows` rows and the HNSW `indexes`. Manually created indexes are ignored.
pub(super) fn plan(
    collection: &DesiredCollection,
    rows: u64,
    indexes: &BTreeMap<String, ExistingVectorIndex>,
    now_s: i64,
) -> HnswPlan {
    let managed: BTreeMap<IndexName, &ExistingVectorIndex> =
        indexes.iter().filter_map(|(name, index)| Some((IndexName::parse(name, collection.id)?, index))).collect();
    let method = IndexMethod::of(collection);
    let serving = managed.iter().rfind(|(name, index)| Some(name.method) == method && index.valid);

    let needs_build = match serving {
        Some((name, index)) => is_outdated(collection, rows, name, index, now_s),
        None => method.is_some() && rows >= HNSW_MIN_ROWS,
    };

    let serving = serving.map(|(name, _)| *name);
    let step = if managed.values().any(|index| index.building) {
        None
    } else if let Some(unused) = managed.keys().find(|name| Some(**name) != serving) {
        Some(HnswStep::Drop(*unused))
    } else {
        let method = method.filter(|_| needs_build);
        method.map(|method| HnswStep::Build(next_definition(collection, method, rows, serving, now_s)))
    };

    HnswPlan { ready: serving.is_some(), needs_build, step }
}

/// Returns true if a reindex was requested, the parameters no longer suit the table, or a scheduled
/// rebuild is due.
fn is_outdated(
    collection: &DesiredCollection,
    rows: u64,
    name: &IndexName,
    index: &ExistingVectorIndex,
    now_s: i64,
) -> bool {
    let settings = &collection.settings.index;
    let is_requested = name.epoch < collection.reindex_epoch;

    let params = HnswParams { m: index.m, ef_construction: index.ef_construction };
    let is_unsuitable = name.method == IndexMethod::Hnsw && !params.is_suitable_for(rows, settings.profile);

    let schedule = settings.reindex_schedule.as_deref().and_then(|text| CronSchedule::parse(text).ok());
    let due_s = schedule.and_then(|schedule| schedule.next_after(name.started_s));
    let is_due = due_s.is_some_and(|due_s| due_s <= now_s);

    is_requested || is_unsuitable || is_due
}

/// Defines the next index. Its name sorts after `serving`, even if the clock went backwards or the
/// catalog was restored to an earlier epoch.
fn next_definition(
    collection: &DesiredCollection,
    method: IndexMethod,
    rows: u64,
    serving: Option<IndexName>,
    now_s: i64,
) -> IndexDefinition {
    let mut name = IndexName { collection: collection.id, epoch: collection.reindex_epoch, started_s: now_s, method };
    if let Some(serving) = serving {
        name = name.max(IndexName { started_s: now_s.max(serving.started_s.saturating_add(1)), ..serving });
    }

    IndexDefinition { name, params: HnswParams::for_table(rows, collection.settings.index.profile) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::{CollectionId, CollectionSettings, IndexKind, IndexProfile};

    const VALID: ExistingVectorIndex =
        ExistingVectorIndex { valid: true, building: false, m: 16, ef_construction: 100 };
    const INVALID: ExistingVectorIndex = ExistingVectorIndex { valid: false, ..VALID };
    const OLD: &str = "_hnsw_7_0_100";
    const NEW: &str = "_hnsw_7_0_150";

    fn collection(kind: IndexKind) -> DesiredCollection {
        let mut settings = CollectionSettings::memory_entries();
        settings.index.kind = kind;
        DesiredCollection { id: CollectionId(7), name: "c".parse().unwrap(), settings, reindex_epoch: 0 }
    }

    /// Returns the plan as text.
    fn plan_at(
        now_s: i64,
        collection: &DesiredCollection,
        rows: u64,
        indexes: &[(&str, ExistingVectorIndex)],
    ) -> String {
        let indexes = indexes.iter().map(|(name, index)| ((*name).to_owned(), index.clone())).collect();
        let HnswPlan { ready, step, .. } = plan(collection, rows, &indexes, now_s);
        let step = match step {
            Some(HnswStep::Build(index)) => format!("build {} m={}", index.name, index.params.m),
            Some(HnswStep::Drop(name)) => format!("drop {name}"),
            None => "nothing".to_owned(),
        };
        if ready { format!("ready, {step}") } else { step }
    }

    #[test]
    fn index_is_built_at_the_minimum_size_and_kept_below_it() {
        let hnsw = collection(IndexKind::Hnsw);
        assert_eq!(plan_at(200, &hnsw, 999, &[]), "nothing");
        assert_eq!(plan_at(200, &hnsw, 1_000, &[("manual", VALID)]), "build _hnsw_7_0_200 m=16");
        assert_eq!(plan_at(200, &hnsw, 0, &[(OLD, VALID)]), "ready, nothing");
    }

    #[test]
    fn other_kinds_drop_only_managed_indexes() {
        for other in [IndexKind::Quantized, IndexKind::None].map(collection) {
            assert_eq!(plan_at(200, &other, 5_000, &[(OLD, VALID)]), format!("drop {OLD}"));
            assert_eq!(plan_at(200, &other, 5_000, &[("manual", VALID)]), "nothing");
        }
    }

    #[test]
    fn vchordrq_replaces_an_hnsw_index_and_is_not_rebuilt_as_the_table_grows() {
        let vchordrq = collection(IndexKind::Vchordrq);
        let built = [("_vchordrq_7_0_100", VALID)];
        assert_eq!(plan_at(200, &vchordrq, 5_000, &[(OLD, VALID)]), format!("drop {OLD}"));
        assert!(plan_at(200, &vchordrq, 5_000, &[]).starts_with("build _vchordrq_7_0_200"));
        assert_eq!(plan_at(200, &vchordrq, 5_000_000, &built), "ready, nothing");
        assert_eq!(plan_at(200, &collection(IndexKind::Hnsw), 5_000, &built), "drop _vchordrq_7_0_100");
    }

    #[test]
    fn old_index_serves_until_its_replacement_is_valid() {
        let hnsw = collection(IndexKind::Hnsw);
        let plan_with = |new| plan_at(200, &hnsw, 5_000, &[(OLD, VALID), (NEW, new)]);
        assert_eq!(plan_with(ExistingVectorIndex { building: true, ..INVALID }), "ready, nothing");
        assert_eq!(plan_with(INVALID), format!("ready, drop {NEW}"));
        assert_eq!(plan_with(VALID), format!("ready, drop {OLD}"));
    }

    #[test]
    fn size_profile_and_epoch_each_cause_a_rebuild() {
        let mut hnsw = collection(IndexKind::Hnsw);
        assert_eq!(plan_at(200, &hnsw, 1_000_000, &[(OLD, VALID)]), "ready, build _hnsw_7_0_200 m=24");
        let reindexed = DesiredCollection { reindex_epoch: 1, ..hnsw.clone() };
        assert_eq!(plan_at(200, &reindexed, 5_000, &[(OLD, VALID)]), "ready, build _hnsw_7_1_200 m=16");
        hnsw.settings.index.profile = IndexProfile::Speed;
        assert_eq!(plan_at(200, &hnsw, 5_000, &[(OLD, VALID)]), "ready, build _hnsw_7_0_200 m=12");
        assert_eq!(plan_at(50, &hnsw, 5_000, &[("_hnsw_7_3_100", VALID)]), "ready, build _hnsw_7_3_101 m=12");
    }

    #[test]
    fn schedule_rebuilds_once_per_occurrence() {
        let mut hnsw = collection(IndexKind::Hnsw);
        hnsw.settings.index.reindex_schedule = Some("0 * * * *".to_owned());
        assert_eq!(plan_at(3_599, &hnsw, 5_000, &[(OLD, VALID)]), "ready, nothing");
        assert_eq!(plan_at(3_600, &hnsw, 5_000, &[(OLD, VALID)]), "ready, build _hnsw_7_0_3600 m=16");
        assert_eq!(plan_at(7_199, &hnsw, 5_000, &[("_hnsw_7_0_3600", VALID)]), "ready, nothing");
    }
}
