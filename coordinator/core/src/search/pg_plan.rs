//! Compares PostgreSQL's plan for a shard's statement, from `EXPLAIN (FORMAT JSON)`, with the plan
//! that the coordinator intended. An HNSW index scan is recognized by its `Order By`
//! condition, which no other node has.

use atoll_proto::ShardId;
use atoll_proto::api::explain::{SearchWarning, WarningCode};
use serde_json::Value;

/// A sequential scan of a smaller table causes no warning, because it is as fast as an index scan.
const MIN_SEQ_SCAN_WARNING_ROWS: u64 = 1_000;

/// The plan that the coordinator intended for one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedPlan {
    pub shard: ShardId,
    /// True if the statement should scan an `hnsw` or `vchordrq` index.
    pub uses_hnsw: bool,
    /// True if the search covers all namespaces, even if it has a filter. A sequential scan then
    /// causes no warning.
    pub all_namespaces: bool,
    /// The table's row count. `None` if unknown.
    pub table_rows: Option<u64>,
}

/// Returns a warning for each difference between `plan` and the expected plan.
pub fn warnings(expected: ExpectedPlan, plan: &Value) -> Vec<SearchWarning> {
    let mut summary = PlanSummary::default();
    summary.visit(&plan["Plan"]);

    let mut warnings = Vec::new();
    let mut warn = |code, detail| warnings.push(SearchWarning { code, shards: vec![expected.shard], detail });
    if expected.uses_hnsw && !summary.uses_hnsw {
        warn(WarningCode::IndexNotUsed, "PostgreSQL sorts the rows instead of scanning the vector index".to_owned());
    }

    let is_large = expected.table_rows.is_some_and(|rows| rows >= MIN_SEQ_SCAN_WARNING_ROWS);
    if !expected.all_namespaces && is_large && !summary.sequential_scans.is_empty() {
        let tables = summary.sequential_scans.join(", ");
        let detail = format!("PostgreSQL scans {tables} sequentially although only some rows are needed");
        warn(WarningCode::SequentialScan, detail);
    }

    warnings
}

#[derive(Default)]
struct PlanSummary {
    uses_hnsw: bool,
    sequential_scans: Vec<String>,
}

impl PlanSummary {
    fn visit(&mut self, node: &Value) {
        let text = |name: &str| node[name].as_str().unwrap_or_default();
        self.uses_hnsw |= node["Order By"].is_string();
        if text("Node Type") == "Seq Scan" {
            push_unique(&mut self.sequential_scans, text("Relation Name"));
        }

        // The recursion is bounded, because Atoll generates the statements and so controls their
        // depth.
        for child in node["Plans"].as_array().into_iter().flatten() {
            self.visit(child);
        }
    }
}

fn push_unique(names: &mut Vec<String>, name: &str) {
    if !names.iter().any(|existing| existing == name) {
        names.push(name.to_owned());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    const EXPECTED: ExpectedPlan =
        ExpectedPlan { shard: ShardId(3), uses_hnsw: true, all_namespaces: false, table_rows: Some(5_000) };

    fn codes(expected: ExpectedPlan, plan: &Value) -> Vec<WarningCode> {
        warnings(expected, plan).into_iter().map(|warning| warning.code).collect()
    }

    #[test]
    fn hnsw_scan_is_found_in_nested_node() {
        let hnsw_scan = json!({"Node Type": "Index Scan", "Index Name": "_hnsw_a", "Order By": "(embedding <=> $1)"});
        let rest = json!({"Node Type": "Sort", "Plans": [{"Node Type": "Index Scan", "Index Name": "t_pkey"}]});
        let plan =
            json!({"Plan": {"Node Type": "Limit", "Plans": [{"Node Type": "Append", "Plans": [hnsw_scan, rest]}]}});
        assert_eq!(codes(EXPECTED, &plan), []);
    }

    #[test]
    fn seq_scan_for_part_of_large_table_warns() {
        let plan = json!({"Plan": {"Node Type": "Sort", "Plans": [{"Node Type": "Seq Scan", "Relation Name": "t"}]}});
        let exact = ExpectedPlan { uses_hnsw: false, ..EXPECTED };
        assert_eq!(codes(exact, &plan), [WarningCode::SequentialScan]);
        assert_eq!(codes(ExpectedPlan { all_namespaces: true, ..exact }, &plan), []);
        assert_eq!(codes(ExpectedPlan { table_rows: Some(10), ..exact }, &plan), []);
        assert_eq!(codes(EXPECTED, &plan), [WarningCode::IndexNotUsed, WarningCode::SequentialScan]);
    }

    #[test]
    fn malformed_plan_has_no_hnsw_scan() {
        assert_eq!(codes(EXPECTED, &Value::Null), [WarningCode::IndexNotUsed]);
        assert_eq!(codes(ExpectedPlan { uses_hnsw: false, ..EXPECTED }, &json!({"Plan": 7})), []);
    }
}
