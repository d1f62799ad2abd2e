//! The expected entries of a tenant, and the checks of responses against them. An entry's content follows from
//! its tenant, its number and its revision, so the model stores only the revisions.

use crate::data::seeded::SeededRng;
use atoll_proto::Vector;
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(super) const COLLECTION: &str = "docs";
pub(super) const DIMENSIONS: usize = 768;
/// A search's filter selects one bucket.
pub(super) const BUCKETS: usize = 10;
pub(super) const HITS: usize = 10;
pub(super) const LOST_ENTRY: &str = "lost entry";
pub(super) const MISSED_ENTRY: &str = "missed entry";

/// These tenants share half of the entries, so that their searches use the indexes.
pub(super) const LARGE_TENANTS: usize = 4;
const SMALL_TENANTS: usize = 200;
/// The vectors form this many clusters.
const TOPICS: usize = 64;
const SCORE_TOLERANCE: f64 = 1e-4;

/// The state of one namespace. Only one client writes to it, and it repeats each write until it is acknowledged.
pub(super) struct Tenant {
    id: usize,
    /// The current revision of each entry, or `None` if it is deleted.
    pub(super) revisions: Vec<Option<u32>>,
    last_revision: u32,
}

impl Tenant {
    /// Returns tenants that have about `rows` entries in total, the large ones first.
    pub(super) fn generate(rows: usize) -> Vec<Self> {
        let size = |id| rows.div_ceil(2 * if id < LARGE_TENANTS { LARGE_TENANTS } else { SMALL_TENANTS });
        let tenant = |id| Self { id, revisions: vec![Some(0); size(id)], last_revision: 0 };

        (0..LARGE_TENANTS + SMALL_TENANTS).map(tenant).collect()
    }

    pub(super) fn namespace(&self) -> String {
        format!("tenant-{}", self.id)
    }

    /// Gives an entry a revision that the tenant has never used, and returns the entry.
    pub(super) fn revise(&mut self, number: usize) -> Value {
        self.last_revision += 1;
        self.revisions[number] = Some(self.last_revision);
        self.entry(number, self.last_revision)
    }

    pub(super) fn entry(&self, number: usize, revision: u32) -> Value {
        let vector = Vector::new(self.vector(number, revision)).expect("the components are finite");
        json!({"namespace": self.namespace(), "key": number.to_string(), "value": self.text(number, revision),
               "vector": {"b64": vector.to_b64()}, "metadata": {"bucket": number % BUCKETS}})
    }

    /// Returns a search for one revision of an entry, among the entries of its bucket.
    pub(super) fn search(&self, number: usize, revision: u32, is_hybrid: bool) -> Value {
        let filter = json!({"must": [{"field": "metadata.bucket", "eq": number % BUCKETS}]});
        let mut search = json!({"namespaces": [self.namespace()], "vector": self.vector(number, revision),
                                "filter": filter, "k": HITS, "include": ["value"]});

        if is_hybrid {
            search["mode"] = json!("hybrid");
            search["text"] = json!(self.unique_word(number, revision));
        }
        search
    }

    /// Checks the hits of [`Self::search`]. Returns the recall of a vector search.
    pub(super) fn check_hits(
        &self,
        number: usize,
        revision: u32,
        is_hybrid: bool,
        hits: &[Value],
    ) -> Result<Option<f64>, String> {
        let query = self.vector(number, revision);
        let mut found = BTreeSet::new();

        for hit in hits {
            let (hit_number, hit_revision) = self.identify(hit)?;
            if hit_number % BUCKETS != number % BUCKETS || !found.insert(hit_number) {
                return Err(format!("a hit is repeated, or does not match the filter: {hit}"));
            }

            let score = cosine(&query, &self.vector(hit_number, hit_revision));
            if !is_hybrid && hit["score"].as_f64().is_none_or(|actual| (actual - score).abs() > SCORE_TOLERANCE) {
                return Err(format!("a hit should have the score {score}: {hit}"));
            }
        }

        let key = number.to_string();
        let is_first = hits.first().is_some_and(|hit| hit["key"] == key);
        if self.revisions[number] == Some(revision) && !is_first {
            let namespace = self.namespace();
            return Err(format!(
                "{MISSED_ENTRY}: a search for {namespace}/{number} (hybrid: {is_hybrid}) found {found:?}"
            ));
        }

        Ok((!is_hybrid).then(|| self.recall(&query, number % BUCKETS, &found)))
    }

    /// Checks a stored entry's text and vector, and returns its number.
    pub(super) fn check_entry(&self, entry: &Value) -> Result<usize, String> {
        let (number, revision) = self.identify(entry)?;
        let vector: Option<Vec<f32>> = serde_json::from_value(entry["vector"].clone()).ok();
        if vector != Some(self.vector(number, revision)) {
            return Err(format!("{}/{number} has a wrong vector", self.namespace()));
        }

        Ok(number)
    }

    /// Returns the number and the revision of a hit or an entry. Fails unless it is current and this tenant's.
    fn identify(&self, entry: &Value) -> Result<(usize, u32), String> {
        let description = || format!("{}/{} with {}", entry["namespace"], entry["key"], entry["value"]);
        if entry["namespace"] != self.namespace() {
            return Err(format!("foreign entry: {} received {}", self.namespace(), description()));
        }

        let number = entry["key"].as_str().and_then(|key| key.parse::<usize>().ok());
        let current = number.and_then(|number| Some((number, (*self.revisions.get(number)?)?)));
        let is_current = |(number, revision): &(usize, u32)| entry["value"] == self.text(*number, *revision);

        current.filter(is_current).ok_or_else(|| format!("stale entry: {}, instead of {current:?}", description()))
    }

    fn recall(&self, query: &[f32], bucket: usize, found: &BTreeSet<usize>) -> f64 {
        let score = |number: usize| Some((cosine(query, &self.vector(number, self.revisions[number]?)), number));
        let mut nearest: Vec<(f64, usize)> =
            (bucket..self.revisions.len()).step_by(BUCKETS).filter_map(score).collect();
        nearest.sort_by(|first, second| second.0.total_cmp(&first.0));
        nearest.truncate(HITS);

        let matches = nearest.iter().filter(|(_, number)| found.contains(number)).count();
        if nearest.is_empty() { 1.0 } else { matches as f64 / nearest.len() as f64 }
    }

    fn vector(&self, number: usize, revision: u32) -> Vec<f32> {
        let mut noise = SeededRng::new(((self.id as u64 + 1) << 52) ^ ((number as u64) << 28) ^ u64::from(revision));
        let mut centre = SeededRng::new(noise.below(TOPICS) as u64);

        (0..DIMENSIONS).map(|_| centre.unit() + 0.7 * noise.unit()).collect()
    }

    fn text(&self, number: usize, revision: u32) -> String {
        let word = self.unique_word(number, revision);
        format!("The note {word} is about subject{} and was filed under shelf{}.", number % 97, revision % 31)
    }

    /// Has only consonants, so that the analyzer neither splits nor stems it.
    fn unique_word(&self, number: usize, revision: u32) -> String {
        let letter =
            |byte: u8| byte.checked_sub(b'0').map_or('x', |digit| char::from(b"bcdfghkmnp"[usize::from(digit)]));
        format!("{}-{number}-{revision}-", self.id).bytes().map(letter).collect()
    }
}

fn cosine(first: &[f32], second: &[f32]) -> f64 {
    let dot = |left: &[f32], right: &[f32]| -> f64 {
        left.iter().zip(right).map(|(left, right)| f64::from(*left) * f64::from(*right)).sum()
    };

    dot(first, second) / (dot(first, first) * dot(second, second)).sqrt()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn stale_foreign_and_missing_hits_are_rejected() {
        let mut tenants = Tenant::generate(400);
        let hit = |entry: Value| json!({"namespace": entry["namespace"], "key": entry["key"], "value": entry["value"], "score": 1});
        let foreign = hit(tenants[1].entry(3, 0));
        let stale = hit(tenants[0].entry(3, 0));
        let current = hit(tenants[0].revise(3));
        let check = |hits: &[Value]| tenants[0].check_hits(3, 1, false, hits);

        assert_eq!(check(&[current]), Ok(Some(0.2)));
        assert!(check(&[foreign]).unwrap_err().starts_with("foreign entry"));
        assert!(check(&[stale]).unwrap_err().starts_with("stale entry"));
        assert!(check(&[]).unwrap_err().starts_with(MISSED_ENTRY));
    }
}
