//! Reading entries: by id, listed, counted, exported, backed up, and the namespaces there are.

mod backup;
mod cursor;
mod export;
mod namespaces;

use crate::error::RequestError;
use crate::next_primary::{NextPrimary, Turn};
use crate::targets::{Place, Target, Views};
use crate::workers::read::{self, After, ListPage};
use crate::workers::{ShardError, Workers};
use atoll_core::access::Grant;
use atoll_core::filter;
use atoll_core::freshness::SessionToken;
use atoll_core::routing::ShardRoute;
use atoll_proto::entry::{CountEntries, Entry, EntryId, EntryPage, GetEntries, ListEntries, ListOrder};
use atoll_proto::{CollectionName, Namespace, ShardId, chain, limits};
pub use backup::Saved;
pub use cursor::CursorKey;
pub use export::Streamed;
use futures::future::try_join_all;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::time::Instant;

/// Answers reads.
#[derive(Clone)]
pub struct Reader {
    views: Views,
    workers: Arc<Workers>,
    cursors: CursorKey,
    next_primary: NextPrimary,
}

/// How a client wants to read.
#[derive(Debug)]
pub struct ReadTerms {
    session: SessionToken,
    grant: Grant,
    deadline: Instant,
    /// Leave to wait for primaries, for all its parts.
    turn: Turn,
}

impl ReadTerms {
    /// For a request of this session, which may touch what `grant` says, and is to be answered by the `deadline`.
    pub fn new(session: SessionToken, grant: Grant, deadline: Instant) -> Self {
        Self { session, grant, deadline, turn: Turn::default() }
    }
}

/// Where a namespace lies, and how many entries it holds, as far as that can be told.
#[derive(Debug, Clone)]
pub struct Located {
    /// The way to its shard.
    pub route: ShardRoute,
    /// The shard that its table belongs to; none for a reference collection.
    pub table: Option<ShardId>,
    /// Its entries; none if its server did not count them in time.
    pub count: Option<u64>,
}

impl Reader {
    /// Reads by the latest of `views`; signs cursors with a key that all coordinators share.
    pub fn new(views: Views, workers: Arc<Workers>, cursors: CursorKey, next_primary: NextPrimary) -> Self {
        Self { views, workers, cursors, next_primary }
    }

    /// The entries of the ids that exist, in the order asked.
    pub async fn get(
        &self,
        collection: &CollectionName,
        request: &GetEntries,
        terms: &ReadTerms,
    ) -> Result<Vec<Entry>, RequestError> {
        let count = request.ids.len();
        if count == 0 || count > limits::BATCH_ENTRIES {
            let detail = format!("1 to {} ids, {count} given", limits::BATCH_ENTRIES);
            return Err(RequestError::invalid("/ids", detail));
        }
        let target = &Target::find(&self.views, collection, &terms.grant)?;
        let mut by_shard: BTreeMap<ShardId, (Place, Vec<EntryId>)> = BTreeMap::new();
        for id in &request.ids {
            let route = target.route(&id.namespace)?;
            let part = by_shard.entry(route.shard).or_insert_with(|| (target.place(&self.workers, route), Vec::new()));
            part.1.push(id.clone());
        }
        let gets = by_shard.into_values().map(|(place, ids)| async move {
            let ids = &ids;
            self.read(target, &place, terms, |place: Place| async move {
                read::get(&place.pool, &place.table, ids, None, &request.include, terms.deadline).await
            })
            .await
        });
        let entries = try_join_all(gets).await?.into_iter().flatten();
        let mut found: HashMap<(String, String), Entry> =
            entries.map(|entry| ((entry.namespace.clone(), entry.key.clone()), entry)).collect();
        let asked = request.ids.iter().map(|id| (id.namespace.to_string(), id.key.to_string()));
        Ok(asked.filter_map(|id| found.remove(&id)).collect())
    }

    /// A page of a namespace.
    pub async fn list(
        &self,
        collection: &CollectionName,
        request: &ListEntries,
        terms: &ReadTerms,
    ) -> Result<EntryPage, RequestError> {
        if !(1..=limits::LIST_PAGE).contains(&request.limit) {
            let detail = format!("limit must be 1 to {}, {} given", limits::LIST_PAGE, request.limit);
            return Err(RequestError::invalid("/limit", detail));
        }
        let target = Target::find(&self.views, collection, &terms.grant)?;
        target.permit_each(std::iter::once(&request.namespace))?;
        let filter = check_filter(request.filter.as_ref())?;
        // A cursor belongs to one list: collection, namespace, filter and order.
        let list = serde_json::json!([collection, request.namespace, request.filter, request.order]).to_string();
        let after: Option<After> = match &request.cursor {
            Some(cursor) => Some(self.cursors.open(&list, cursor).ok_or(RequestError::BadCursor)?),
            None => None,
        };
        let place = target.place(&self.workers, target.route(&request.namespace)?);
        let page = &ListPage {
            namespace: request.namespace.as_str(),
            filter: filter.as_ref(),
            order: request.order,
            after: after.as_ref(),
            // One more than asked tells whether there is a next page.
            limit: request.limit + 1,
            include: &request.include,
        };
        let mut entries = self
            .read(&target, &place, terms, |place: Place| async move {
                read::list(&place.pool, &place.table, page, terms.deadline).await
            })
            .await?;
        let lengths = entries.iter().map(|entry| entry.value.as_ref().map_or(0, String::len));
        let taken = fitting(lengths.take(request.limit as usize));
        let more = entries.len() > taken;
        entries.truncate(taken);
        let next_cursor = match entries.last() {
            Some(last) if more => Some(self.cursors.seal(&list, &after_of(last, request.order))),
            Some(_) | None => None,
        };
        Ok(EntryPage { entries, next_cursor })
    }

    /// How many entries of a namespace match.
    pub async fn count(
        &self,
        collection: &CollectionName,
        request: &CountEntries,
        terms: &ReadTerms,
    ) -> Result<u64, RequestError> {
        let target = Target::find(&self.views, collection, &terms.grant)?;
        target.permit_each(std::iter::once(&request.namespace))?;
        let filter = check_filter(request.filter.as_ref())?;
        self.count_in(&target, &request.namespace, filter.as_ref(), terms).await
    }

    async fn count_in(
        &self,
        target: &Target,
        namespace: &Namespace,
        filter: Option<&filter::Expr>,
        terms: &ReadTerms,
    ) -> Result<u64, RequestError> {
        let place = target.place(&self.workers, target.route(namespace)?);
        self.read(target, &place, terms, |place: Place| async move {
            read::count(&place.pool, &place.table, namespace.as_str(), filter, terms.deadline).await
        })
        .await
    }

    /// Where a namespace lies and how many entries it holds. Its place is known without its server, and asked for most when that is down: so
    /// counting may fail, and leaves some of the time.
    pub async fn namespace(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        mut terms: ReadTerms,
    ) -> Result<Located, RequestError> {
        let target = Target::find(&self.views, collection, &terms.grant)?;
        let route = target.route(namespace)?.clone();
        let now = Instant::now();
        terms.deadline = now + terms.deadline.saturating_duration_since(now) * 3 / 4;
        let count = match self.count_in(&target, namespace, None, &terms).await {
            Ok(count) => Some(count),
            Err(error) => {
                tracing::debug!(error = chain(&error), "a namespace was not counted");
                None
            }
        };
        Ok(Located { table: target.table_of(&route), route, count })
    }

    /// Reads at a place of the target.
    async fn read<T, F: Future<Output = Result<T, ShardError>>>(
        &self,
        target: &Target,
        place: &Place,
        terms: &ReadTerms,
        read: impl Fn(Place) -> F,
    ) -> Result<T, RequestError> {
        let (read, view) = (&read, target.view.version);
        let read = |place: Place| async move {
            place.not_followed(&terms.session, view)?;
            read(place).await
        };
        let (place, done) = self.next_primary.read_at(place, terms.deadline, &terms.turn, read).await;
        done.map_err(|error| place.read_error(error))
    }
}

fn check_filter(filter: Option<&atoll_proto::filter::Filter>) -> Result<Option<filter::Expr>, RequestError> {
    match filter {
        Some(filter) => filter::check(filter, "/filter").map(Some).map_err(RequestError::Invalid),
        None => Ok(None),
    }
}

/// How many entries with values of these lengths a page takes: until they have [`limits::LIST_VALUES_BYTES`]. The server
/// gives one more, if there is one.
fn fitting(lengths: impl Iterator<Item = usize>) -> usize {
    let ahead = lengths.scan(0, |sum: &mut usize, length| {
        let ahead = *sum;
        *sum += length;
        Some(ahead)
    });
    ahead.take_while(|ahead| *ahead < limits::LIST_VALUES_BYTES).count()
}

fn after_of(entry: &Entry, order: ListOrder) -> After {
    let micros = |time: &str| time.parse::<jiff::Timestamp>().map_or(0, |time| time.as_microsecond());
    let micros = match order {
        ListOrder::KeyAsc | ListOrder::KeyDesc => 0,
        ListOrder::CreatedAsc | ListOrder::CreatedDesc => micros(&entry.created_at),
        ListOrder::UpdatedAsc | ListOrder::UpdatedDesc => micros(&entry.updated_at),
    };
    After { key: entry.key.clone(), micros }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_when_its_values_are_many_bytes() {
        let most = limits::LIST_VALUES_BYTES;
        assert_eq!(fitting([0; 1_000].into_iter()), 1_000);
        assert_eq!(fitting([most, 0].into_iter()), 1);
        assert_eq!(fitting([most - 1, 1, 0].into_iter()), 2);
        assert_eq!(fitting(std::iter::empty()), 0);
    }
}
