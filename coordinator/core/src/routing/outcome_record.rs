//! The stored outcome of an idempotent request, in a form that is valid under any shard layout.
//!
//! A request consists of [`Unit`]s, each of which belongs to exactly one shard in every layout. A
//! *part* is a set of units that one transaction executed. Resharding copies a record to all
//! targets and unites the records of merged shards, so a unit's shard always has the unit's part.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use std::collections::BTreeMap;
use std::iter::repeat_n;

/// The smallest share of a request that is routed: an entry's index in the request, or a key bucket
/// if the request applies to a namespace. Lists of units are in ascending order.
pub type Unit = u32;

/// The executed parts of one request, by their first unit. It is stored as a JSON object, so
/// PostgreSQL's `||` unites two records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent, bound(deserialize = "T: DeserializeOwned"))]
pub struct OutcomeRecord<T>(BTreeMap<Unit, ExecutedPart<T>>);

/// A part is stored as a string that contains JSON. As nested `jsonb`, it would take 3 times the space.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ExecutedPart<T> {
    /// The first and the last unit of each run of consecutive units.
    units: Vec<[Unit; 2]>,
    /// The length and the value of each run of equal values. The entries that one transaction creates all have
    /// the same outcome.
    values: Vec<(usize, T)>,
}

/// The recorded outcome of some of the units that were sent to a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replay<T> {
    /// The units that were already executed. Never empty.
    pub covered: Vec<Unit>,
    /// The values that belong to `covered`, in the same order.
    pub values: Vec<T>,
    /// The units that remain to be executed.
    pub missing: Vec<Unit>,
}

impl<T: Clone + PartialEq> OutcomeRecord<T> {
    /// Returns the record of one part. The n-th value belongs to the n-th unit.
    ///
    /// A count is a single value, so it belongs to the first unit. The request's total then stays
    /// the same however the units are distributed later.
    pub fn of_part(units: &[Unit], values: &[T]) -> Self {
        let unit_runs = units.chunk_by(|unit, next| unit + 1 == *next).map(|run| [run[0], run[run.len() - 1]]);
        let value_runs = values.chunk_by(T::eq).map(|run| (run.len(), run[0].clone()));

        let part = ExecutedPart { units: unit_runs.collect(), values: value_runs.collect() };
        Self(units.first().map(|first| (*first, part)).into_iter().collect())
    }

    /// Returns the recorded outcome of `units`, or `None` if none of them was executed.
    pub fn replay(self, units: &[Unit]) -> Option<Replay<T>> {
        let mut executed: BTreeMap<Unit, Option<T>> = BTreeMap::new();
        for part in self.0.into_values() {
            let mut values = part.values.into_iter().flat_map(|(length, value)| repeat_n(value, length));
            let part_units = part.units.into_iter().flat_map(|[first, last]| first..=last);
            executed.extend(part_units.map(|unit| (unit, values.next())));
        }

        let (covered, missing): (Vec<Unit>, Vec<Unit>) =
            units.iter().copied().partition(|unit| executed.contains_key(unit));
        let values = covered.iter().filter_map(|unit| executed.remove(unit).flatten()).collect();
        (!covered.is_empty()).then_some(Replay { covered, values, missing })
    }
}

impl<T: Serialize> Serialize for ExecutedPart<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = serde_json::to_string(&(&self.units, &self.values)).map_err(ser::Error::custom)?;
        serializer.serialize_str(&text)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for ExecutedPart<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let (units, values) = serde_json::from_str(&text).map_err(de::Error::custom)?;
        Ok(Self { units, values })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use serde_json::{Map, Value, json};

    const UNIT_COUNT: usize = 12;
    const SHARD_COUNT: usize = 3;

    /// A record as PostgreSQL stores it. `extend` has the effect of `||`.
    type StoredRecord = Map<String, Value>;

    fn store(units: &[Unit], values: Vec<u64>) -> StoredRecord {
        serde_json::from_str(&serde_json::to_string(&OutcomeRecord::of_part(units, &values)).unwrap()).unwrap()
    }

    fn replay(stored: &StoredRecord, units: &[Unit]) -> Option<Replay<u64>> {
        serde_json::from_str::<OutcomeRecord<u64>>(&serde_json::to_string(stored).unwrap()).unwrap().replay(units)
    }

    #[test]
    fn part_is_stored_under_its_first_unit_with_runs_of_units() {
        let expected = json!({"2": "[[[2,4],[7,7]],[[1,9]]]"});
        assert_eq!(Value::Object(store(&[2, 3, 4, 7], vec![9])), expected);
    }

    #[test]
    fn equal_values_are_stored_once_and_replayed_for_each_unit() {
        let stored = store(&[0, 1, 2, 3, 4], vec![7, 7, 7, 8, 7]);
        assert_eq!(stored["0"], "[[[0,4]],[[3,7],[1,8],[1,7]]]");
        assert_eq!(replay(&stored, &[1, 2, 3, 4]).unwrap().values, [7, 7, 8, 7]);
    }

    #[test]
    fn united_record_replays_values_in_unit_order() {
        let mut stored = store(&[0, 3], vec![10, 13]);
        stored.extend(store(&[1, 4], vec![11, 14]));
        let expected = Replay { covered: vec![1, 3, 4], values: vec![11, 13, 14], missing: vec![2] };
        assert_eq!(replay(&stored, &[1, 2, 3, 4]), Some(expected));
        assert_eq!(replay(&stored, &[2, 5]), None);
    }

    #[test]
    fn count_is_replayed_only_with_the_first_unit() {
        let stored = store(&[0, 1, 2, 3], vec![40]);
        assert_eq!(replay(&stored, &[0, 1]).unwrap().values, [40]);
        assert_eq!(replay(&stored, &[2, 3]), Some(Replay { covered: vec![2, 3], values: vec![], missing: vec![] }));
    }

    proptest! {
        /// Each attempt has its own layout and reaches only some shards. The last one reaches all.
        #[test]
        fn each_unit_is_executed_once_across_layouts(
            attempts in vec((vec(0..SHARD_COUNT, UNIT_COUNT), vec(any::<bool>(), SHARD_COUNT)), 1..6),
            is_count in any::<bool>(),
        ) {
            let mut executions = [0; UNIT_COUNT];
            let mut records = vec![StoredRecord::new(); SHARD_COUNT];
            let mut previous_layout = vec![0; UNIT_COUNT];
            let mut total = 0;
            for (number, (layout, is_reachable)) in attempts.iter().enumerate() {
                // A shard receives the records of the shards that held its units before.
                let sources = std::mem::replace(&mut records, vec![StoredRecord::new(); SHARD_COUNT]);
                for (source, target) in previous_layout.iter().zip(layout) {
                    records[*target].extend(sources[*source].clone());
                }
                previous_layout.clone_from(layout);
                total = 0;
                for (shard, record) in records.iter_mut().enumerate() {
                    if !is_reachable[shard] && number + 1 < attempts.len() {
                        continue;
                    }
                    let mut units: Vec<Unit> =
                        (0..UNIT_COUNT as Unit).filter(|unit| layout[*unit as usize] == shard).collect();
                    if let Some(replayed) = replay(record, &units) {
                        total += replayed.values.iter().sum::<u64>();
                        units = replayed.missing;
                    }
                    units.iter().for_each(|unit| executions[*unit as usize] += 1);
                    let values: Vec<u64> = units.iter().map(|unit| 1_u64 << *unit).collect();
                    let sum: u64 = values.iter().sum();
                    total += sum;
                    record.extend(store(&units, if is_count { vec![sum] } else { values }));
                }
            }
            prop_assert_eq!(executions, [1; UNIT_COUNT]);
            prop_assert_eq!(total, (1_u64 << UNIT_COUNT) - 1);
        }
    }
}
