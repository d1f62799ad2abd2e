//! Typed methods for collections, entries, searches and resharding. A collection holds entries, and
//! each entry is identified by its namespace and key.

use crate::client::Client;
use crate::error::Error;
use crate::path;
use crate::request::RequestBuilder;
use atoll_proto::api::collection::{
    AliasInfo, AliasList, CollectionInfo, CollectionList, DropCollectionResponse, PutAliasRequest,
};
use atoll_proto::api::entry::{
    AppendEntriesRequest, DeleteResponse, Entry, EntryBody, EntryList, GetEntriesRequest, WriteBatchRequest,
    WriteResponse,
};
use atoll_proto::api::filter::Filter;
use atoll_proto::api::moves::{CompactRequest, MoveInfo, NewShardRequest, SpreadRequest};
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::search::{SearchRequest, SearchResponse};
use atoll_proto::api::update::{UpdateEntriesRequest, UpdateResponse};
use atoll_proto::{CollectionName, CollectionSettings, EntryKey, MoveId, Namespace, ShardId};
use http::Method;
use serde_json::json;

/// A large delete is repeated this many times in a row if its first transaction has an unknown outcome.
const MAX_DELETE_RETRIES: u32 = 5;

/// Typed operations. Each can fail with any [`Error`]; notable cases are listed with the method.
impl Client {
    /// Lists all collections.
    pub async fn list_collections(&self) -> Result<CollectionList, Error> {
        self.get("/v1/collections").await?.json()
    }

    /// Returns a collection's settings and state.
    ///
    /// # Errors
    ///
    /// The code `collection-not-found` means that the collection does not exist.
    pub async fn get_collection(&self, name: &CollectionName) -> Result<CollectionInfo, Error> {
        self.get(&path::collection(name, "")).await?.json()
    }

    /// Creates a collection, or changes the settings of an existing one.
    ///
    /// # Errors
    ///
    /// The code `collection-settings-conflict` means that an immutable setting differs.
    pub async fn put_collection(
        &self,
        name: &CollectionName,
        settings: &CollectionSettings,
    ) -> Result<CollectionInfo, Error> {
        self.put(&path::collection(name, ""), settings).await?.json()
    }

    /// Drops a collection with all its entries. A missing collection is not an error.
    pub async fn drop_collection(&self, name: &CollectionName) -> Result<DropCollectionResponse, Error> {
        self.delete(&path::collection(name, "")).await?.json()
    }

    /// Lists all aliases.
    pub async fn list_aliases(&self) -> Result<AliasList, Error> {
        self.get("/v1/aliases").await?.json()
    }

    /// Creates an alias, or atomically points it to another collection.
    pub async fn put_alias(&self, name: &CollectionName, collection: &CollectionName) -> Result<AliasInfo, Error> {
        self.put(&path::alias(name), &PutAliasRequest { collection: collection.clone() }).await?.json()
    }

    /// Removes an alias.
    ///
    /// # Errors
    ///
    /// The code `alias-not-found` means that the alias does not exist.
    pub async fn remove_alias(&self, name: &CollectionName) -> Result<AliasInfo, Error> {
        self.delete(&path::alias(name)).await?.json()
    }

    /// Creates or replaces an entry. If `entry` has no vector, the collection's embedder computes
    /// one from the value. Without an embedder, an existing entry keeps its vector.
    ///
    /// # Errors
    ///
    /// After a failure, check [`Error::is_outcome_unknown`].
    pub async fn put_entry(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        key: &EntryKey,
        entry: &EntryBody,
    ) -> Result<WriteResponse, Error> {
        self.put(&path::entry(collection, namespace, key), entry).await?.json()
    }

    /// Returns an entry.
    ///
    /// # Errors
    ///
    /// The code `entry-not-found` means that the entry does not exist.
    pub async fn get_entry(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        key: &EntryKey,
    ) -> Result<Entry, Error> {
        self.get(&path::entry(collection, namespace, key)).await?.json()
    }

    /// Returns several entries by ID. Missing entries are omitted.
    pub async fn get_entries(
        &self,
        collection: &CollectionName,
        request: &GetEntriesRequest,
    ) -> Result<EntryList, Error> {
        self.post(&path::collection(collection, "/entries/get"), request).await?.json()
    }

    /// Deletes an entry.
    ///
    /// # Errors
    ///
    /// After a failure, check [`Error::is_outcome_unknown`].
    pub async fn delete_entry(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        key: &EntryKey,
    ) -> Result<DeleteResponse, Error> {
        self.delete(&path::entry(collection, namespace, key)).await?.json()
    }

    /// Deletes all entries of a namespace, and returns their number. A large namespace takes several
    /// requests. After each but the last, `on_progress` receives the number of entries deleted so far.
    ///
    /// # Errors
    ///
    /// After a failure, some entries may have been deleted. Another call deletes the rest.
    pub async fn delete_namespace(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        on_progress: impl FnMut(u64),
    ) -> Result<DeleteResponse, Error> {
        let path = path::namespace(collection, namespace);
        delete_until_complete(|_| self.request(Method::DELETE, &path), on_progress).await
    }

    /// Deletes a namespace's entries that match a filter, like [`Self::delete_namespace`].
    ///
    /// # Errors
    ///
    /// After a failure, some entries may have been deleted. Another call deletes the rest.
    pub async fn delete_by_filter(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        filter: &Filter,
        on_progress: impl FnMut(u64),
    ) -> Result<DeleteResponse, Error> {
        let body = json!({"namespace": namespace, "filter": filter});
        let request = |resume_after| {
            let route = format!("/entries/delete{}", path::query(&[("resume_after", resume_after)]));
            self.request(Method::POST, &path::collection(collection, &route)).json(&body)
        };
        delete_until_complete(request, on_progress).await
    }

    /// Writes several entries.
    ///
    /// # Errors
    ///
    /// A partial failure is not an error: check [`WriteResponse::failed`] and the per-entry results.
    pub async fn write_batch(
        &self,
        collection: &CollectionName,
        batch: &WriteBatchRequest,
    ) -> Result<WriteResponse, Error> {
        self.post(&path::collection(collection, "/entries"), batch).await?.json()
    }

    /// Creates entries with generated, time-ordered keys.
    ///
    /// # Errors
    ///
    /// A partial failure is not an error: check [`WriteResponse::failed`]. Repeating the call after an
    /// unknown outcome can create duplicates.
    pub async fn append(
        &self,
        collection: &CollectionName,
        request: &AppendEntriesRequest,
    ) -> Result<WriteResponse, Error> {
        self.post(&path::collection(collection, "/entries/append"), request).await?.json()
    }

    /// Patches the metadata and tags of the entries that match a filter, atomically per shard.
    ///
    /// # Errors
    ///
    /// After a failure, check [`Error::is_outcome_unknown`].
    pub async fn update_entries(
        &self,
        collection: &CollectionName,
        request: &UpdateEntriesRequest,
    ) -> Result<UpdateResponse, Error> {
        self.post(&path::collection(collection, "/entries/update"), request).await?.json()
    }

    /// Runs a vector, keyword or hybrid search.
    pub async fn search(&self, collection: &CollectionName, request: &SearchRequest) -> Result<SearchResponse, Error> {
        self.post(&path::collection(collection, "/search"), request).await?.json()
    }

    /// Starts a job that gives half of a shard to a new shard. [`Self::get_move`] reports its
    /// progress.
    ///
    /// # Errors
    ///
    /// The code `move-in-progress` means that another job uses the shard. After an unknown outcome,
    /// check the cluster's jobs before a retry, which could split the shard again.
    pub async fn split_shard(&self, shard: ShardId, request: &NewShardRequest) -> Result<MoveInfo, Error> {
        self.post(&format!("/v1/admin/shards/{shard}/split"), request).await?.json()
    }

    /// Starts compacting a shard, and returns the job.
    pub async fn compact_shard(&self, shard: ShardId, request: &CompactRequest) -> Result<MoveInfo, Error> {
        self.post(&format!("/v1/admin/shards/{shard}/compact"), request).await?.json()
    }

    /// Starts a job that gives a namespace a shard of its own.
    ///
    /// # Errors
    ///
    /// The code `move-in-progress` means that another job uses one of the namespace's shards.
    pub async fn isolate_namespace(&self, namespace: &Namespace, request: &NewShardRequest) -> Result<MoveInfo, Error> {
        let namespace = path::percent_encode(namespace.as_str());
        self.post(&format!("/v1/admin/namespaces/{namespace}/isolate"), request).await?.json()
    }

    /// Starts a job that distributes a namespace over several shards by key. With 1 shard, the job
    /// returns the namespace to its shared shard.
    ///
    /// # Errors
    ///
    /// The code `move-in-progress` means that another job uses one of the namespace's shards.
    pub async fn spread_namespace(&self, namespace: &Namespace, request: &SpreadRequest) -> Result<MoveInfo, Error> {
        let namespace = path::percent_encode(namespace.as_str());
        self.post(&format!("/v1/admin/namespaces/{namespace}/spread"), request).await?.json()
    }

    /// Returns the status of a move or a resharding job.
    ///
    /// # Errors
    ///
    /// The code `move-not-found` means that this coordinator has no record of the job.
    pub async fn get_move(&self, id: MoveId) -> Result<MoveInfo, Error> {
        self.get(&format!("/v1/admin/moves/{id}")).await?.json()
    }
}

/// Repeats a delete until it is complete. `request` receives the latest `resume_after`.
async fn delete_until_complete(
    request: impl Fn(Option<String>) -> RequestBuilder,
    mut on_progress: impl FnMut(u64),
) -> Result<DeleteResponse, Error> {
    let mut deleted = 0;
    let mut resume_after = None;
    let mut unknown_outcomes = 0;

    loop {
        match request(resume_after.clone()).send().await {
            Ok(response) => {
                deleted += response.json::<DeleteResponse>()?.deleted;
                return Ok(DeleteResponse { deleted });
            }
            Err(Error::Api(error)) if error.is(ProblemCode::DeleteIncomplete) => {
                deleted += error.deleted.unwrap_or(0);
                resume_after = error.resume_after.or(resume_after);
                unknown_outcomes = 0;
                on_progress(deleted);
            }
            Err(Error::Api(error))
                if error.is(ProblemCode::WriteOutcomeUnknown) && unknown_outcomes < MAX_DELETE_RETRIES =>
            {
                unknown_outcomes += 1;
            }
            Err(error) => return Err(error),
        }
    }
}
