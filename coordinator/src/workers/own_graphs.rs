//! The statement that walks namespaces' own graphs: each graph gives its nearest, the rows of all other namespaces asked for are
//! looked at one by one, and the nearest of all that stay.
//!
//! A partial index is taken only where the statement itself says which namespace it is about, so the names of graphs stand in the
//! text. They are no syntax: a [`Namespace`] has no quotes in it. All else is bound. The text of one table is the same from search
//! to search, and so is its plan, which is made once: planning anew costs as much as a walk where a table has many indexes.
//!
//! A graph that gave too few would not be missed among the rows of others. So the statement also says how many each graph gave, of such
//! as are surely the nearest (`search/alike.rs` in the core says which).

use super::knn::{Bring, KnnQuery, Scope, push_liveness, push_scan, push_scope};
use super::statement::Statement;
use super::{ShardTable, filter_sql};
use atoll_core::search::alike::{NOUGHT, SAME};
use atoll_core::search::filtered::RowPath;
use atoll_core::search::plan::Strategy;
use atoll_proto::{Metric, Namespace};

/// Where the statement says how many rows each graph gave.
pub(super) const GIVEN: &str = "given_by_each";

/// Whether it says so: where all rows are of one graph they are counted by themselves.
pub(super) fn tells_given(query: &KnnQuery) -> bool {
    query.plan.strategy == Strategy::OwnGraphs && (query.graphs.len() > 1 || has_rest(query))
}

/// Appends the statement to `sql`, whose first value is the vector. Rows that bring their distance have it after their `columns`.
pub(super) fn push(sql: &mut Statement, table: &ShardTable, query: &KnnQuery, columns: &str) {
    let (distance, from) = (table.distance(), table.quoted());
    let conditions = conditions(sql, query);
    if let ([only], false) = (query.graphs.as_slice(), has_rest(query)) {
        sql.push("select ").push(columns);
        if brings_distance(query) {
            sql.push(", ").push(&distance).push(" as distance");
        }
        sql.push(" from ").push(&from);
        push_walk(sql, query, only, &distance, &conditions);
        return;
    }
    let select = format!("select {columns}, {distance} as distance from {from}");
    for (i, namespace) in query.graphs.iter().enumerate() {
        sql.push(&format!("{} graph_{i} as materialized ({select}", if i == 0 { "with" } else { "," }));
        push_walk(sql, query, namespace, &distance, &conditions);
        sql.push(")");
    }
    let numbers = 0..query.graphs.len();
    let given = numbers.clone().map(|i| surely_nearest(i, table.settings.metric)).collect::<Vec<_>>().join(", ");
    let graphs = numbers.map(|i| format!("select * from graph_{i}")).collect::<Vec<_>>().join(" union all ");
    let distance_too = if brings_distance(query) { ", distance" } else { "" };
    sql.push(&format!(" select {columns}{distance_too}, array[{given}] as {GIVEN} from ({graphs}"));
    if has_rest(query) {
        // The very expression that a scan orders by, so that it is computed once a row.
        sql.push(&format!(" union all (select {columns}, ({distance}) + 0 as distance from {from}"));
        push_scan(sql, table, query, |sql| {
            push_rest(sql.push(" where "), query);
            sql.push(" and ").push(&conditions);
        });
        sql.push(")");
    }
    sql.push(") as candidates order by distance, namespace, key");
    push_limit(sql, query);
}

/// Counts a graph's rows as `search/alike.rs` does.
fn surely_nearest(graph: usize, metric: Metric) -> String {
    let below = format!("max(distance) - abs(max(distance)) * {SAME} / count(*)");
    let below = match metric {
        Metric::Dot => below,
        Metric::Cosine | Metric::L2 => {
            format!("case when max(distance) <= {NOUGHT} then 'infinity' else {below} end")
        }
    };
    format!(
        "(select case when count(*) - count(*) filter (where is_nearer) = 1 then count(*) else count(*) filter (where is_nearer) end \
         from (select distance < (select {below} from graph_{graph}) as is_nearer from graph_{graph}) as given)"
    )
}

fn brings_distance(query: &KnnQuery) -> bool {
    matches!(query.bring, Bring::Distance)
}

fn push_walk(sql: &mut Statement, query: &KnnQuery, namespace: &Namespace, distance: &str, conditions: &str) {
    sql.push(" where namespace = '").push(namespace.as_str()).push("' and ").push(conditions);
    sql.push(" order by ").push(distance);
    push_limit(sql, query);
}

fn push_limit(sql: &mut Statement, query: &KnnQuery) {
    sql.push(" limit ").bind(i64::from(query.plan.candidates));
}

/// Whether there may be namespaces asked for whose graphs are not walked.
fn has_rest(query: &KnnQuery) -> bool {
    match &query.scope {
        Scope::Namespaces(namespaces) => namespaces.len() > query.graphs.len(),
        Scope::Prefix(_) | Scope::All => true,
    }
}

/// Those namespaces, as a condition that the primary key answers.
fn push_rest(sql: &mut Statement, query: &KnnQuery) {
    match &query.scope {
        Scope::Namespaces(namespaces) => {
            let others = namespaces.iter().filter(|namespace| !query.graphs.contains(namespace));
            sql.push("namespace = any(").bind(others.map(ToString::to_string).collect::<Vec<_>>()).push(")");
        }
        Scope::Prefix(_) => {
            push_scope(sql, &query.scope);
            sql.push(" and ").push(&between(&query.graphs));
        }
        Scope::All => {
            sql.push(&between(&query.graphs));
        }
    }
}

/// All namespaces but these: as ranges, because the primary key can't be asked for what is unequal.
fn between(graphs: &[Namespace]) -> String {
    let mut names: Vec<&str> = graphs.iter().map(Namespace::as_str).collect();
    names.sort_unstable();
    let first = names.first().map(|name| format!("namespace < '{name}'"));
    let gaps = names.windows(2).map(|pair| format!("(namespace > '{}' and namespace < '{}')", pair[0], pair[1]));
    let last = names.last().map(|name| format!("namespace > '{name}'"));
    let ranges: Vec<String> = first.into_iter().chain(gaps).chain(last).collect();
    if ranges.is_empty() { "true".to_owned() } else { format!("({})", ranges.join(" or ")) }
}

/// What holds of every row, as text for each place that asks it. Its values are bound to `sql` once: a filter may have thousands.
fn conditions(sql: &mut Statement, query: &KnnQuery) -> String {
    let mut conditions = Statement { text: String::new(), values: std::mem::take(&mut sql.values) };
    push_liveness(&mut conditions, query);
    if let Some(filter) = &query.filter {
        conditions.push(" and ");
        // The namespaces are the way, in the walks as in what is scanned beside them.
        filter_sql::push_on_path(&mut conditions, filter, RowPath::Namespaces);
    }
    sql.values = conditions.values;
    conditions.text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::workers::knn::statement;
    use atoll_core::search::plan::ShardPlan;
    use atoll_proto::{CollectionName, CollectionSettings, Vector};
    use serde_json::json;
    use std::sync::Arc;

    fn names(names: &[&str]) -> Vec<Namespace> {
        names.iter().map(|name| Namespace::parse(name).unwrap()).collect()
    }

    #[test]
    fn the_rest_is_everything_between_the_graphs() {
        assert_eq!(
            between(&names(&["m", "b"])),
            "(namespace < 'b' or (namespace > 'b' and namespace < 'm') or namespace > 'm')"
        );
        assert_eq!(between(&[]), "true");
    }

    #[test]
    fn values_of_a_filter_are_bound_once_for_all_graphs() {
        let filter = serde_json::from_value(json!({"must": [{"field": "metadata.a", "eq": 1}]})).unwrap();
        let query = KnnQuery {
            vector: Vector::new(vec![1.0, 2.0]).unwrap(),
            scope: Scope::All,
            exclude: Arc::default(),
            filter: Some(Arc::new(atoll_core::filter::check(&filter, "").unwrap())),
            without: None,
            bring: Bring::Distance,
            likely_hits: 0,
            plan: ShardPlan { strategy: Strategy::OwnGraphs, candidates: 18, per_namespace: None, ef: 40, why: "" },
            graphs: names(&["a", "b"]),
            is_rare: false,
        };
        let table =
            ShardTable::in_schema("s", &CollectionName::parse("c").unwrap(), &CollectionSettings::memory_entries());
        let sql = statement(&table, &query);
        assert_eq!(sql.text.matches("metadata @> $2::jsonb").count(), 3, "two graphs and the rest");
        assert_eq!(sql.values.len(), 6, "the vector, the filter's value and four limits");
    }
}
