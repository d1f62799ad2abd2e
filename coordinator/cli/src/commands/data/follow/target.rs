//! Reads, writes and deletes the entries of the collection that mirrors a table.

use super::Job;
use super::error::FollowError;
use super::progress::describe_id;
use super::row::{Comparison, RowName, SourceRow, stored_id};
use crate::commands::data::import::{ImportInputError, format_rejection, upload_to};
use crate::output::error::CommandError;
use atoll_client::{Client, Method, path};
use atoll_proto::Namespace;
use atoll_proto::api::collection::CollectionInfo;
use atoll_proto::api::entry::{DeleteResponse, Entry, EntryId, EntryList, EntryPage, ImportProgress};
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::types::limits::{MAX_BATCH_ENTRIES, MAX_PAGE_ENTRIES};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The deadline of a get, a list or a delete.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// An import has no deadline at the coordinator, and may wait for an embedder.
const IMPORT_TIMEOUT: Duration = Duration::from_mins(15);
/// The number of entries per get. The coordinator holds a response in memory.
const GET_ENTRIES: usize = 500;
/// The number of rejected lines that the response to an import lists.
const LISTED_FAILURES: usize = 20;
/// Exceeds the usual time from another follower's check of an entry to its write.
const CLAIM_CHECK_DELAY: Duration = Duration::from_secs(10);
/// Starts a source's tag. Applications have their own tags such as `source:web`.
const TAG_PREFIX: &str = "atoll-source:";

/// A collection, and the rule for which of its entries belong to the source.
pub(super) struct Target {
    client: Client,
    /// The collection as it was opened. It has its own name, even if the command names an alias.
    pub(super) collection: CollectionInfo,
    /// The tag of the source's entries.
    pub(super) tag: String,
    /// The only namespace of the source's entries, if it is fixed.
    namespace: Option<Namespace>,
    /// Whether entries without the tag belong to the source too.
    is_exclusive: bool,
    /// The entries that had no source when they were written, with the time of that write, oldest first.
    claims: Mutex<VecDeque<(Instant, Vec<EntryId>)>>,
}

/// The effect of [`Target::apply`].
#[derive(Default)]
pub(super) struct Applied {
    pub(super) written: u64,
    pub(super) deleted: u64,
    pub(super) rejected: Vec<SourceRow>,
}

/// One page of the collection's IDs.
pub(super) struct IdPage {
    pub(super) owned: Vec<EntryId>,
    /// The entries that do not belong to the source.
    pub(super) foreign: Vec<EntryId>,
    /// `None` on the last page.
    pub(super) next_cursor: Option<String>,
}

impl Target {
    pub(super) async fn open(job: &Job<'_>, source_name: &str) -> Result<Self, FollowError> {
        let collection = job.import.collection;
        let info = match job.client.get_collection(collection).await {
            Err(error) if error.is(ProblemCode::CollectionNotFound) => {
                let step = format!("pass --create, or choose the settings with atoll collection create {collection}");
                return Err(CommandError::from(error)
                    .with_next_step(ProblemCode::CollectionNotFound, Some(step))
                    .into());
            }
            result => result?,
        };

        Ok(Self {
            client: job.client.clone(),
            collection: info,
            tag: format!("{TAG_PREFIX}{source_name}"),
            namespace: job.import.namespace.cloned(),
            is_exclusive: job.options.exclusive,
            claims: Mutex::default(),
        })
    }

    /// Fails if the collection was re-embedded after [`Self::open`].
    pub(super) async fn check_not_reembedded(&self) -> Result<(), FollowError> {
        let info = self.client.get_collection(&self.collection.name).await?;
        if info.table != self.collection.table {
            return Err(FollowError::transient(format!("collection {} was re-embedded", self.collection.name)));
        }

        Ok(())
    }

    /// Fails if another source has replaced a new entry. Two sources that create an entry at the same time
    /// both find it free, so the one that wrote first can only notice the conflict afterwards.
    pub(super) async fn check_claims(&self) -> Result<(), FollowError> {
        loop {
            let due = {
                let mut claims = self.claims();
                let is_due = claims.front().is_some_and(|(written_at, _)| written_at.elapsed() >= CLAIM_CHECK_DELAY);
                if is_due { claims.pop_front() } else { None }
            };
            let Some((_, ids)) = due else { return Ok(()) };

            self.protect_other_sources(&mut Vec::new(), &ids).await?;
        }
    }

    /// Returns true while [`Self::check_claims`] has entries left to check.
    pub(super) fn has_unchecked_claims(&self) -> bool {
        !self.claims().is_empty()
    }

    /// Writes the valid `rows`, and deletes the entries of rejected rows and those of the `changed`
    /// names that no longer have a row. `rows` must include every existing row of `changed`.
    pub(super) async fn apply(&self, rows: Vec<SourceRow>, changed: &[RowName]) -> Result<Applied, FollowError> {
        let obsolete = find_obsolete(&rows, changed);
        self.delete_and_write(obsolete, rows).await
    }

    /// Like [`Self::apply`], but skips the rows whose entries are equal.
    pub(super) async fn apply_differences(
        &self,
        rows: Vec<SourceRow>,
        changed: &[RowName],
    ) -> Result<Applied, FollowError> {
        let obsolete = find_obsolete(&rows, changed);
        let comparisons = self.compare(&rows).await?;

        let differing = rows.into_iter().zip(comparisons).filter(|(_, comparison)| *comparison != Comparison::Equal);
        self.delete_and_write(obsolete, differing.map(|(row, _)| row).collect()).await
    }

    /// Returns one result per row. A rejected row counts as missing.
    pub(super) async fn compare(&self, rows: &[SourceRow]) -> Result<Vec<Comparison>, FollowError> {
        let ids: Vec<EntryId> = rows.iter().filter_map(SourceRow::valid_id).cloned().collect();
        let stored = self.get(&ids, &["value", "metadata", "tags", "vector"]).await?;

        let compare = |row: &SourceRow| {
            let entry = row.valid_id().and_then(|id| stored.get(id));
            row.compare(entry, &self.tag, self.collection.settings.vector_type)
        };
        Ok(rows.iter().map(compare).collect())
    }

    /// Returns those of `ids` that exist and belong to the source.
    pub(super) async fn find_owned(&self, ids: &[EntryId]) -> Result<Vec<EntryId>, FollowError> {
        let stored = self.get(ids, &["tags"]).await?;
        Ok(stored.into_iter().filter(|(_, entry)| self.owns(entry)).map(|(id, _)| id).collect())
    }

    /// Lists all entries rather than filtering by the tag, so that every request is short.
    pub(super) async fn list_ids(&self, cursor: Option<&str>) -> Result<IdPage, FollowError> {
        let mut request = json!({ "limit": MAX_PAGE_ENTRIES, "include": ["tags"], "cursor": cursor });
        match &self.namespace {
            Some(namespace) => request["namespace"] = json!(namespace),
            None => request["all"] = json!(true),
        }
        let EntryPage { entries, next_cursor } = self.post("/entries/list", &request).await?;

        let ids =
            |is_owned| entries.iter().filter(|entry| self.owns(entry) == is_owned).filter_map(stored_id).collect();
        Ok(IdPage { owned: ids(true), foreign: ids(false), next_cursor })
    }

    /// Returns the number of entries that existed.
    pub(super) async fn delete(&self, ids: &[EntryId]) -> Result<u64, FollowError> {
        let mut deleted = 0;
        for ids in ids.chunks(MAX_BATCH_ENTRIES) {
            let response: DeleteResponse = self.post("/entries/delete", &json!({ "ids": ids })).await?;
            deleted += response.deleted;
        }

        Ok(deleted)
    }

    fn owns(&self, entry: &Entry) -> bool {
        self.is_exclusive || entry.tags.as_ref().is_some_and(|tags| tags.contains(&self.tag))
    }

    /// Deletes first, so that a moved row is never visible in both namespaces.
    async fn delete_and_write(
        &self,
        mut obsolete: Vec<EntryId>,
        mut rows: Vec<SourceRow>,
    ) -> Result<Applied, FollowError> {
        let written: Vec<EntryId> = rows.iter().filter_map(SourceRow::valid_id).cloned().collect();
        let claimed = self.protect_other_sources(&mut obsolete, &written).await?;
        self.check_dimensions(&rows).await?;
        let mut deleted = self.delete(&obsolete).await?;

        let mut rejected: Vec<SourceRow> = rows.extract_if(.., |row| row.rejection.is_some()).collect();
        if !self.import(&mut rows).await? {
            for few_rows in rows.chunks_mut(LISTED_FAILURES) {
                self.import(few_rows).await?;
            }
        }

        let rejected_late: Vec<SourceRow> = rows.extract_if(.., |row| row.rejection.is_some()).collect();
        deleted += self.delete(&find_obsolete(&rejected_late, &[])).await?;
        rejected.extend(rejected_late);

        if !claimed.is_empty() {
            self.claims().push_back((Instant::now(), claimed));
        }

        Ok(Applied { written: rows.len() as u64, deleted, rejected })
    }

    fn claims(&self) -> MutexGuard<'_, VecDeque<(Instant, Vec<EntryId>)>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the entries that mirror another table from `obsolete`, and fails if one of `written` does.
    /// Tables often have the same serial keys. Returns those of `written` that have no source yet.
    async fn protect_other_sources(
        &self,
        obsolete: &mut Vec<EntryId>,
        written: &[EntryId],
    ) -> Result<Vec<EntryId>, FollowError> {
        if self.is_exclusive {
            return Ok(Vec::new());
        }

        let stored = self.get(&[written, obsolete].concat(), &["tags"]).await?;
        let is_owned = |id: &EntryId| stored.get(id).is_some_and(|entry| self.owns(entry));
        let other_source = |id: &EntryId| {
            let entry = stored.get(id).filter(|entry| !self.owns(entry))?;
            entry.tags.iter().flatten().find_map(|tag| tag.strip_prefix(TAG_PREFIX))
        };

        obsolete.retain(|id| other_source(id).is_none());
        let Some((id, source)) = written.iter().find_map(|id| Some((id, other_source(id)?))) else {
            return Ok(written.iter().filter(|id| !is_owned(id)).cloned().collect());
        };

        Err(FollowError::fatal(format!(
            "row {} would replace an entry of the source {source}; choose another collection or --namespace, or \
             pass --source-name '{source}' if that is this table's former name",
            describe_id(id)
        )))
    }

    /// Fails if a row would lose its entry because its vector has other dimensions. A column without
    /// declared dimensions allows that, and a change of the model must not empty the collection.
    async fn check_dimensions(&self, rows: &[SourceRow]) -> Result<(), FollowError> {
        let expected = self.collection.settings.dimensions.unwrap_or_default() as usize;
        let find_mismatch = |row: &SourceRow| {
            let found = row.rejected_dimensions().filter(|found| *found != expected)?;
            Some((row.name.id.clone()?, found))
        };
        let mismatches: BTreeMap<EntryId, usize> = rows.iter().filter_map(find_mismatch).collect();

        let ids: Vec<EntryId> = mismatches.keys().cloned().collect();
        let stored = self.get(&ids, &["tags"]).await?;
        let Some((id, found)) = mismatches.iter().find(|(id, _)| stored.contains_key(id)) else { return Ok(()) };

        Err(FollowError::fatal(format!(
            "row {} has {found} dimensions, but collection {} expects {expected}; correct the row, or create another \
             collection for the new vectors",
            describe_id(id),
            self.collection.name
        )))
    }

    /// Imports `rows`, and marks those that the coordinator rejects. Returns whether the response
    /// listed all of them.
    async fn import(&self, rows: &mut [SourceRow]) -> Result<bool, FollowError> {
        if rows.is_empty() {
            return Ok(true);
        }

        let lines: Vec<&[u8]> = rows.iter().map(|row| row.line.as_slice()).collect();
        let progress = tokio::time::timeout(IMPORT_TIMEOUT, self.send_lines(lines.join(&b'\n'))).await;
        let progress =
            progress.map_err(|_| FollowError::transient("the coordinator did not finish an import in time"))??;
        if let Some(problem) = progress.problem {
            return Err(FollowError::from_problem(problem.code, format!("failed to write entries: {problem}")));
        }
        if progress.written + progress.failed != rows.len() as u64 {
            return Err(FollowError::transient("the coordinator did not confirm every row of an import"));
        }

        let failures = progress.first_failures.unwrap_or_default();
        for failure in &failures {
            let Some(row) = rows.get_mut((failure.line as usize).wrapping_sub(1)) else { continue };
            let code = failure.problem.code;
            let reason = format_rejection(&failure.problem);

            // Such a row is valid, and no later change would bring it back.
            if code.retryable() || matches!(code, ProblemCode::QuotaExceeded | ProblemCode::Forbidden) {
                let namespace = row.name.id.as_ref().map_or("", |id| id.namespace.as_str());
                return Err(FollowError::from_problem(
                    code,
                    format!("failed to write to namespace {namespace}: {reason}"),
                ));
            }
            row.rejection = Some(reason);
        }

        Ok(failures.len() as u64 == progress.failed)
    }

    /// Returns the final line of an import's response.
    async fn send_lines(&self, lines: Vec<u8>) -> Result<ImportProgress, FollowError> {
        let request_path = path::collection(&self.collection.name, "/import");
        let body = Some(Bytes::from(lines));
        let take = |body: &mut Option<Bytes>| Ok::<_, ImportInputError>(body.take());

        match Box::pin(upload_to(&self.client, &request_path, None, 0, body, take, |_| {})).await {
            Ok((progress, _)) => Ok(progress),
            Err(CommandError::Request(error)) => Err(error.into()),
            Err(_) => Err(FollowError::transient("the coordinator's response to an import was truncated")),
        }
    }

    async fn get(&self, ids: &[EntryId], include: &[&str]) -> Result<HashMap<EntryId, Entry>, FollowError> {
        let mut stored = HashMap::new();
        for ids in ids.chunks(GET_ENTRIES) {
            let list: EntryList = self.post("/entries/get", &json!({ "ids": ids, "include": include })).await?;
            stored.extend(list.entries.into_iter().filter_map(|entry| Some((stored_id(&entry)?, entry))));
        }

        Ok(stored)
    }

    async fn post<T: DeserializeOwned>(&self, endpoint: &str, body: &Value) -> Result<T, FollowError> {
        let request = self.client.request(Method::POST, &path::collection(&self.collection.name, endpoint)).json(body);
        let response = request.timeout(self.client.timeout().unwrap_or(REQUEST_TIMEOUT)).send().await?;
        Ok(response.json()?)
    }
}

/// Returns the IDs that `rows` and `changed` name, but that no valid row has.
fn find_obsolete(rows: &[SourceRow], changed: &[RowName]) -> Vec<EntryId> {
    let names = rows.iter().map(|row| &row.name).chain(changed);
    let named: BTreeSet<&EntryId> = names.filter_map(|name| name.id.as_ref()).collect();
    let valid: BTreeSet<&EntryId> = rows.iter().filter_map(SourceRow::valid_id).collect();

    named.difference(&valid).map(|id| (*id).clone()).collect()
}
