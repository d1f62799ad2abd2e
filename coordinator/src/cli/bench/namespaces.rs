//! Which namespaces hold entries: only there is anything to find.

use super::queries::Query;
use super::scratch;
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::output::say;
use crate::cli::path;
use atoll_proto::entry::NamespacePage;
use atoll_proto::{CollectionName, Namespace, limits};
use std::collections::BTreeSet;

/// Pages of the list that are read, at most: five of so many are as good as five of all.
const PAGES: usize = 10;

/// The namespaces that hold entries, in byte order, without those of benchmarks. Of more than can be listed those are there that are listed
/// first, and the queries' own.
pub(super) async fn with_entries(
    client: &Client,
    collection: &CollectionName,
    queries: &[Query],
) -> Result<Vec<Namespace>, CommandError> {
    let mut namespaces = Vec::new();
    let mut cursor = None;
    for _ in 0..PAGES {
        let query = [("limit", Some(limits::LIST_PAGE.to_string())), ("cursor", cursor)];
        let page = page(client, collection, &query).await?;
        for name in page.namespaces.iter().filter(|name| !name.starts_with(scratch::PREFIX)) {
            namespaces.push(Namespace::parse(name).map_err(|error| CommandError::failed(&error))?);
        }
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }
    }
    if cursor.is_some() {
        let last = namespaces.last().cloned();
        let own: BTreeSet<&Namespace> = queries.iter().map(|query| &query.namespace).collect();
        for own in own.into_iter().filter(|own| last.as_ref().is_none_or(|last| *own > last)) {
            let query = [("limit", Some("1".to_owned())), ("prefix", Some(own.to_string()))];
            // Of all that begin like it, it is the first.
            if page(client, collection, &query).await?.namespaces.iter().any(|name| name == own.as_str()) {
                namespaces.push(own.clone());
            }
        }
    }
    namespaces.sort();
    Ok(namespaces)
}

/// Warns of what another benchmark has written: one that was killed leaves it for good.
pub(super) async fn tell_of_other_runs(client: &Client, collection: &CollectionName) -> Result<(), CommandError> {
    let query = [("limit", Some("1".to_owned())), ("prefix", Some(scratch::PREFIX.to_owned()))];
    if let Some(first) = page(client, collection, &query).await?.namespaces.first() {
        say(format_args!(
            "warning: another benchmark runs, or was killed and left namespaces such as {first}, which searches of everything find: \
             atoll namespace list --prefix {} shows them, atoll namespace delete takes one away",
            scratch::PREFIX
        ));
    }
    Ok(())
}

async fn page(
    client: &Client,
    collection: &CollectionName,
    query: &[(&str, Option<String>)],
) -> Result<NamespacePage, CommandError> {
    client.get(&path::collection(collection, &format!("/namespaces{}", path::query(query)))).await?.parse()
}

/// Leaves out queries for which there is nothing to find, and says how many.
pub(super) fn keep_those_with_entries(
    queries: &mut Vec<Query>,
    namespaces: &[Namespace],
    collection: &CollectionName,
) -> Result<(), CommandError> {
    let given = queries.len();
    queries.retain(|query| namespaces.binary_search(&query.namespace).is_ok());
    if queries.is_empty() {
        return Err(CommandError::Failed(format!(
            "no namespace of the queries holds entries of collection {collection}: import some, for instance with atoll bench prepare"
        )));
    }
    let used = queries.len();
    if used < given {
        say(format_args!("queries: {used} used, {} left out, whose namespaces hold no entries", given - used));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::testing::FakeCoordinator;
    use atoll_proto::Vector;

    fn queries(names: &[&str]) -> Vec<Query> {
        let vector = Vector::new(vec![1.0]).unwrap();
        let query = |name: &&str| Query { namespace: Namespace::parse(name).unwrap(), vector: vector.clone() };
        names.iter().map(query).collect()
    }

    #[test]
    fn queries_without_entries_are_left_out_and_told_if_none_is_left() {
        let mut queries = queries(&["a", "b", "a"]);
        let collection = "c".parse().unwrap();
        let own = queries[0].namespace.clone();
        keep_those_with_entries(&mut queries, std::slice::from_ref(&own), &collection).unwrap();
        assert_eq!(queries.len(), 2);
        let error = keep_those_with_entries(&mut queries, &[], &collection).unwrap_err();
        assert!(error.to_string().contains("atoll bench prepare"));
    }

    #[tokio::test]
    async fn beyond_the_end_of_a_list_that_was_cut_off_queries_are_asked_for() {
        let mut answers = vec![(200, r#"{"namespaces":["a","m"],"next_cursor":"more"}"#); PAGES];
        answers.push((200, r#"{"namespaces":["x"],"next_cursor":"more"}"#));
        answers.push((200, r#"{"namespaces":["y1"],"next_cursor":null}"#));
        let fake = FakeCoordinator::in_turn(answers).await;
        let queries = queries(&["y", "b", "x", "x"]);
        let found = with_entries(&fake.client(), &"c".parse().unwrap(), &queries).await.unwrap();
        let names: BTreeSet<&str> = found.iter().map(Namespace::as_str).collect();
        assert_eq!(names, BTreeSet::from(["a", "m", "x"]), "b would have been listed, and y holds nothing");
    }
}
