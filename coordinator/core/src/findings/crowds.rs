//! Graphs that are not walked, because copies of a few vectors crowd them.

use crate::first_few::first_few;
use atoll_proto::finding::{Finding, FindingCode, Severity};
use std::collections::BTreeMap;

/// A graph that its agent withholds from searches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrowdedGraph {
    /// Its collection.
    pub collection: String,
    /// Its shard; none of a reference collection.
    pub shard: Option<u32>,
    /// The namespace whose rows it holds; none for all of the table.
    pub namespace: Option<String>,
}

/// One finding a collection: an application that repeats itself does so in many namespaces.
pub(super) fn of_crowded_graphs(graphs: &[CrowdedGraph]) -> impl Iterator<Item = Finding> {
    let mut by_collection: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for CrowdedGraph { collection, shard, namespace } in graphs {
        let name = match (namespace, shard) {
            (Some(namespace), _) => namespace.clone(),
            (None, Some(shard)) => format!("shard {shard} as a whole"),
            (None, None) => "the collection as a whole".to_owned(),
        };
        by_collection.entry(collection).or_default().push(name);
    }
    by_collection.into_iter().map(|(collection, names)| {
        Finding {
            severity: Severity::Warning,
            code: FindingCode::GraphCrowded,
            subject: format!("collection {collection}"),
            detail: format!(
                "hundreds of entries share a vector in {}, and would hide others from a walk: searches look at every row \
                 there, which is slower",
                first_few(names.into_iter())
            ),
            action: "store what comes again and again once, under one key, and delete its copies; the graph is then walked again"
                .to_owned(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crowded_graphs_are_one_finding_a_collection() {
        let graph =
            |collection: &str, namespace| CrowdedGraph { collection: collection.to_owned(), shard: Some(3), namespace };
        let mut graphs: Vec<CrowdedGraph> = (0..7).map(|n| graph("a", Some(format!("n{n}")))).collect();
        graphs.push(graph("b", None));
        let found: Vec<Finding> = of_crowded_graphs(&graphs).collect();
        assert_eq!(found.iter().map(|one| one.subject.as_str()).collect::<Vec<_>>(), ["collection a", "collection b"]);
        assert!(found[0].detail.contains(" in n0, n1, n2, n3, n4 and 2 more, "), "{found:?}");
        assert!(found[1].detail.contains(" in shard 3 as a whole, "), "{found:?}");
    }
}
