//! Each shard's part of a search: which of its namespaces lie there, and what is known of their rows.

use super::TableFacts;
use super::request::CheckedSearch;
use super::samples::Trial;
use crate::error::RequestError;
use crate::targets::{Place, Target};
use crate::workers::knn::Scope;
use atoll_core::access::Touched;
use atoll_core::routing::ShardRoute;
use atoll_core::search::filtered::{Matching, is_worth_walking};
use atoll_core::search::plan::{ALWAYS_EXACT_ROWS, ShardSize, Wish};
use atoll_proto::{Namespace, ShardId};
use std::collections::BTreeMap;

/// One shard's part of a search, before it is planned.
pub(super) struct Part {
    pub(super) place: Place,
    pub(super) scope: Scope,
    pub(super) size: ShardSize,
    /// Namespaces asked for whose own graph may be walked, with their rows.
    pub(super) graphs: Vec<(Namespace, u64)>,
    /// Whether there are others that the filter makes not worth walking. Which ones changes with its values and with the sample.
    pub(super) leaves_out_graphs: bool,
}

impl Part {
    /// Gathers what is known of the rows that `scope` asks for at a place.
    pub(super) fn new(
        target: &Target,
        facts: &dyn TableFacts,
        trial: &Trial<'_>,
        search: &CheckedSearch,
        wish: &Wish,
        place: Place,
        scope: Scope,
    ) -> Self {
        let shard = target.table_of(&place.route);
        let left_out = |name: &str| search.exclude.binary_search_by(|one| one.as_str().cmp(name)).is_ok();
        let asked = |name: &str| scope.holds(name) && !left_out(name);
        let whole_table = search.is_of_everything();
        let in_table = facts.rows(shard, &target.name, None);
        let counted = match &scope {
            Scope::Prefix(_) | Scope::All => in_table,
            Scope::Namespaces(namespaces) => facts.rows(shard, &target.name, Some(namespaces)),
        };
        let (mut own, shard_graph) = facts.graphs(shard, &target.name);
        own.retain(|(namespace, _)| asked(namespace.as_str()));
        let own_rows: u64 = own.iter().map(|(_, rows)| rows).sum();
        let is_counted = whole_table || matches!(scope, Scope::Namespaces(_));
        let table_rows = in_table.or(counted).unwrap_or_default();
        let wants_sample = search.filter.is_some() || !(is_counted || wish.exact);
        let tried = match counted {
            Some(rows) if wants_sample && rows > ALWAYS_EXACT_ROWS => trial.at(target, &place, table_rows),
            Some(_) | None => None,
        };
        let tried = tried.filter(|tried| !tried.is_empty());
        let rows = match &tried {
            Some(tried) if !is_counted => Some(((tried.asked(asked) * table_rows as f64) as u64).max(own_rows)),
            Some(_) | None => counted,
        };
        let graphs_asked = own.len();
        let matching = tried.filter(|tried| search.filter.is_some() && tried.rows() > 0).map(|tried| {
            let mut share_of_graphs = 1.0_f64;
            own.retain(|(namespace, rows)| {
                let share = tried.matching(|name| name == namespace.as_str());
                let walked = is_worth_walking(wish, *rows, share);
                share_of_graphs = if walked { share_of_graphs.min(share) } else { share_of_graphs };
                walked
            });
            let indexed_rows = tried.indexed().map(|share| (share * table_rows as f64).ceil());
            let of_one_namespace = matches!(&scope, Scope::Namespaces(namespaces) if namespaces.len() == 1);
            Matching { share: tried.matching(asked), share_of_graphs, indexed_rows, of_one_namespace }
        });
        let size = ShardSize {
            rows,
            table_rows,
            whole_table,
            graphs: own.len() as u32,
            graph_rows: own.iter().map(|(_, rows)| rows).sum(),
            shard_graph,
            matching,
        };
        Self { place, scope, size, leaves_out_graphs: own.len() < graphs_asked, graphs: own }
    }
}

/// The part of the scope that each shard holds. Shards that hold none of it are not asked.
pub(super) fn scopes<'a>(target: &'a Target, scope: &Scope) -> Result<Vec<(&'a ShardRoute, Scope)>, RequestError> {
    let whole = |routes: &'a [ShardRoute]| routes.iter().map(|route| (route, scope.clone())).collect();
    Ok(match scope {
        Scope::Prefix(prefix) => whole(target.routes(Touched::Prefix(prefix))?),
        Scope::All => whole(target.routes(Touched::All)?),
        Scope::Namespaces(only) if only.len() == 1 => vec![(target.route(&only[0])?, scope.clone())],
        Scope::Namespaces(namespaces) => {
            let mut by_shard: BTreeMap<ShardId, (&ShardRoute, Vec<Namespace>)> = BTreeMap::new();
            for namespace in namespaces {
                let route = target.route(namespace)?;
                by_shard.entry(route.shard).or_insert((route, Vec::new())).1.push(namespace.clone());
            }
            let sorted = |(route, mut namespaces): (_, Vec<Namespace>)| {
                namespaces.sort_unstable();
                (route, Scope::Namespaces(namespaces))
            };
            by_shard.into_values().map(sorted).collect()
        }
    })
}
