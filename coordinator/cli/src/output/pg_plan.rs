//! Converts PostgreSQL's `EXPLAIN (FORMAT JSON)` output to lines that resemble its text format.

use serde_json::Value;

/// The node properties to print, in order, if present.
const NODE_PROPERTIES: [&str; 11] = [
    "Order By",
    "Index Cond",
    "Recheck Cond",
    "Filter",
    "Rows Removed by Filter",
    "Rows Removed by Index Recheck",
    "One-Time Filter",
    "Sort Key",
    "Presorted Key",
    "Sort Method",
    "Run Condition",
];

/// Formats a plan, followed by its planning and execution times if present.
pub(crate) fn format_plan(plan: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    push_node(&plan["Plan"], 0, &mut lines);
    for time in ["Planning Time", "Execution Time"] {
        if let Some(ms) = plan[time].as_f64() {
            lines.push(format!("{time}: {ms:.3} ms"));
        }
    }

    lines
}

fn push_node(node: &Value, depth: usize, lines: &mut Vec<String>) {
    let indent = "      ".repeat(depth);
    let arrow = if depth == 0 { "" } else { "->  " };
    lines.push(format!("{}{arrow}{}", indent.get(4..).unwrap_or_default(), format_headline(node)));

    for name in NODE_PROPERTIES {
        if let Some(value) = node.get(name).filter(|value| !is_null_or_zero(value)) {
            lines.push(format!("{indent}  {name}: {}", format_value(value)));
        }
    }
    if let Some(buffers) = format_buffers(node) {
        lines.push(format!("{indent}  Buffers: {buffers}"));
    }

    for child in node["Plans"].as_array().into_iter().flatten() {
        push_node(child, depth + 1, lines);
    }
}

/// Formats a node's first line: `Index Scan using i on t (cost=… rows=…) (actual time=… rows=…
/// loops=…)`.
fn format_headline(node: &Value) -> String {
    let mut headline = format_value(&node["Node Type"]);
    for (word, name) in [("using", "Index Name"), ("on", "Relation Name")] {
        if let Some(name) = node[name].as_str() {
            headline.push_str(&format!(" {word} {name}"));
        }
    }

    let number = |name: &str| format_value(&node[name]);
    headline.push_str(&format!(
        "  (cost={}..{} rows={})",
        number("Startup Cost"),
        number("Total Cost"),
        number("Plan Rows")
    ));
    if node["Actual Total Time"].is_number() {
        headline.push_str(&format!(
            " (actual time={}..{} rows={} loops={})",
            number("Actual Startup Time"),
            number("Actual Total Time"),
            number("Actual Rows"),
            number("Actual Loops")
        ));
    }

    headline
}

fn format_buffers(node: &Value) -> Option<String> {
    let mut parts = Vec::new();
    for (word, name) in [("hit", "Shared Hit Blocks"), ("read", "Shared Read Blocks")] {
        if let Some(blocks) = node[name].as_u64().filter(|blocks| *blocks > 0) {
            parts.push(format!("{word}={blocks}"));
        }
    }

    (!parts.is_empty()).then(|| format!("shared {}", parts.join(" ")))
}

/// The JSON format includes counters of 0, such as `Rows Removed by Filter`, which the text format
/// omits.
fn is_null_or_zero(value: &Value) -> bool {
    value.is_null() || value.as_u64() == Some(0)
}

fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => abbreviate_vector(text),
        Value::Array(values) => values.iter().map(format_value).collect::<Vec<_>>().join(", "),
        Value::Null => "?".to_owned(),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    }
}

/// Shortens the first vector literal in `text` to its first element, because hundreds of numbers
/// would hide the rest of the line.
fn abbreviate_vector(text: &str) -> String {
    let abbreviate = |text: &str| -> Option<String> {
        let (before, rest) = text.split_once("'[")?;
        let (numbers, after) = rest.split_once("]'")?;
        let (first, _) = numbers.split_once(',')?;
        Some(format!("{before}'[{first},...]'{after}"))
    };
    abbreviate(text).unwrap_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn plan_is_formatted_like_explain_text() {
        let index_scan = json!({
            "Node Type": "Index Scan", "Index Name": "_hnsw_a", "Relation Name": "notes", "Startup Cost": 4.1,
            "Total Cost": 60.5,
            "Plan Rows": 1200, "Actual Startup Time": 0.1, "Actual Total Time": 0.2, "Actual Rows": 20, "Actual Loops": 1,
            "Order By": "(embedding <=> $1)", "Filter": "(expires_at IS NULL)", "Rows Removed by Filter": 0,
            "Shared Hit Blocks": 310, "Shared Read Blocks": 0
        });
        let sort = json!({
            "Node Type": "Sort", "Startup Cost": 1.0, "Total Cost": 2.0, "Plan Rows": 3, "Sort Key": ["a", "b"],
            "Plans": [index_scan]
        });
        let plan = json!({
            "Plan": {"Node Type": "Limit", "Startup Cost": 4.1, "Total Cost": 5.2, "Plan Rows": 20, "Plans": [sort]},
            "Planning Time": 0.25, "Execution Time": 0.5
        });
        assert_eq!(
            format_plan(&plan).join("\n"),
            "\
Limit  (cost=4.1..5.2 rows=20)
  ->  Sort  (cost=1.0..2.0 rows=3)
        Sort Key: a, b
        ->  Index Scan using _hnsw_a on notes  (cost=4.1..60.5 rows=1200) (actual time=0.1..0.2 rows=20 loops=1)
              Order By: (embedding <=> $1)
              Filter: (expires_at IS NULL)
              Buffers: shared hit=310
Planning Time: 0.250 ms
Execution Time: 0.500 ms"
        );
    }

    #[test]
    fn vector_literal_is_abbreviated() {
        let key = "((embedding <=> '[0.25,1,-2]'::vector) + '0'::double precision)";
        assert_eq!(abbreviate_vector(key), "((embedding <=> '[0.25,...]'::vector) + '0'::double precision)");
        for unchanged in ["namespace = 'a'", "'[1]'::vector", "'[", "]'['"] {
            assert_eq!(abbreviate_vector(unchanged), unchanged);
        }
    }

    #[test]
    fn malformed_plan_is_formatted_with_placeholders() {
        assert_eq!(format_plan(&json!(7)), ["?  (cost=?..? rows=?)"]);
    }
}
