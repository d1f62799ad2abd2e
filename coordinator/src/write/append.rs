//! Appends: batch writes whose keys the coordinator generates.
//!
//! A key is a UUIDv7 (RFC 9562). It has the request's time in microseconds (method 3 of section 6.2),
//! the entry's position in the request, and 52 bits that separate concurrent requests.
//!
//! A retry must generate the same keys, because keys select the shards of a spread namespace, and the
//! response reports them. A request with an idempotency key therefore has 2 steps:
//!
//! 1. It stores its time as the outcome of an empty idempotent write. A retry replays that time.
//! 2. It derives the keys from that time and its idempotency key, and runs as an ordinary batch.
//!
//! A crash between the steps leaves only the record of step 1, which expires like any other.

use super::batch::validate_batch;
use super::parts::{WriteItems, total_count};
use super::{WriteOptions, Writer};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::routing::outcome_record::Unit;
use atoll_postgres::sql::idempotency::{self, IdempotentPart, IdempotentRequest};
use atoll_proto::api::entry::{
    AppendEntriesRequest, EntryBody, EntryId, NewEntry, WriteBatchRequest, WriteMode, WriteResponse,
};
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Distribution, EntryKey, Namespace};
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use std::slice;
use std::sync::Arc;

const POSITION_BITS: u32 = 10;
const NONCE_BITS: u32 = 52;
const _: () = assert!(limits::MAX_BATCH_ENTRIES <= 1 << POSITION_BITS);

/// Ends the idempotency key of step 1. A header value cannot contain this character.
const TIME_RECORD_SUFFIX: char = '\u{1e}';
/// The entry key that selects the shard of step 1. No such entry is written.
const TIME_RECORD_ROUTE: &str = "append";

/// The keys of one request.
#[derive(Debug, Clone, Copy)]
struct KeySequence {
    unix_micros: u64,
    nonce: u64,
}

impl Writer {
    /// Creates entries with generated keys, and returns one result per entry.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::write_batch`], and for a reference collection.
    pub async fn append(
        &self,
        collection: &CollectionName,
        AppendEntriesRequest { namespace, entries }: AppendEntriesRequest,
        options: &mut WriteOptions,
    ) -> Result<WriteResponse, RequestError> {
        let scope = self.resolve(collection, options)?;
        scope.authorize_namespaces(std::iter::once(&namespace))?;

        // Its idempotency records are lost when another copy becomes authoritative.
        if scope.collection.settings.distribution == Distribution::Reference {
            return Err(RequestError::invalid("", "a reference collection generates no keys; use POST …/entries"));
        }

        let keys = KeySequence { unix_micros: Timestamp::now().as_microsecond().unsigned_abs(), nonce: rand::random() };
        let entries =
            entries.into_iter().enumerate().map(|(position, body)| new_entry(&namespace, keys.key(position), body));
        let mut batch = WriteBatchRequest { entries: entries.collect(), mode: WriteMode::Upsert };

        if let Some(request) = options.idempotency.as_ref().filter(|_| !batch.entries.is_empty()) {
            // An invalid request must not use up its idempotency key.
            validate_batch(&batch, &scope)?;

            let unix_micros = self.record_time(&scope, &namespace, request, keys.unix_micros, options).await?;
            let keys = KeySequence { unix_micros, nonce: nonce_of(request) };
            for (position, entry) in batch.entries.iter_mut().enumerate() {
                entry.key = keys.key(position);
            }
        }

        // The alias that the client named may have changed since step 1.
        self.write_batch(&scope.name, batch, options).await
    }

    /// Stores `unix_micros` as the time of `request`, unless an earlier attempt has stored one. Returns
    /// the stored time.
    async fn record_time(
        &self,
        scope: &CollectionScope,
        namespace: &Namespace,
        request: &IdempotentRequest,
        unix_micros: u64,
        options: &WriteOptions,
    ) -> Result<u64, RequestError> {
        let request = &IdempotentRequest { key: format!("{}{TIME_RECORD_SUFFIX}", request.key), ..request.clone() };
        let key = EntryKey::parse(TIME_RECORD_ROUTE).expect("the constant is a valid key");
        let id = EntryId { namespace: namespace.clone(), key };
        let items = WriteItems::Entries(slice::from_ref(&id));

        // Clients must not fill a disk with records. A retry that finds its record stores nothing.
        if let Err(rejection) = self.capacity.check_disk_space(scope, scope.route(namespace, TIME_RECORD_ROUTE)?) {
            let router = self.shards.route(scope, items)?;
            let part = &router.pending()[0];
            let record = IdempotentPart { request, units: &part.units, is_disk_full: true };

            let is_recorded = idempotency::is_recorded(&part.target.pool, &part.target.table, record, options.deadline);
            if !is_recorded.await.unwrap_or(false) {
                return Err(rejection);
            }
        }

        let write = |target: ShardTarget, units: Arc<[Unit]>| async move {
            let part = IdempotentPart { request, units: &units, is_disk_full: false };
            idempotency::record_value(&target.pool, &target.table, part, unix_micros, options.deadline).await
        };
        let parts = self.shards.write_parts(scope, items, options, write).await?;

        total_count(parts, "append")
    }
}

impl KeySequence {
    /// Returns the key of the request's entry number `position`.
    fn key(self, position: usize) -> EntryKey {
        let millis = u128::from(self.unix_micros / 1_000);
        let fraction = u128::from(self.unix_micros % 1_000 * 4_096 / 1_000);
        let position = position as u128 % (1 << POSITION_BITS);
        let nonce = u128::from(self.nonce) % (1 << NONCE_BITS);

        let bits = millis << 80 | fraction << 64 | position << NONCE_BITS | nonce;
        let builder = uuid::Builder::from_u128(bits).with_version(uuid::Version::SortRand);
        let uuid = builder.with_variant(uuid::Variant::RFC4122).into_uuid();

        EntryKey::parse(&uuid.to_string()).expect("a UUID is a valid key")
    }
}

/// Returns bits that are equal for all attempts of a request, and differ between requests.
fn nonce_of(request: &IdempotentRequest) -> u64 {
    let digest = Sha256::new().chain_update(&request.fingerprint).chain_update(&request.key).finalize();

    u64::from_be_bytes(digest[..8].try_into().expect("the slice has 8 bytes"))
}

fn new_entry(namespace: &Namespace, key: EntryKey, body: EntryBody) -> NewEntry {
    let EntryBody { value, vector, metadata, tags, ttl_seconds } = body;

    NewEntry {
        namespace: namespace.clone(),
        key,
        value,
        vector,
        metadata,
        tags,
        ttl_seconds,
        created_at: None,
        vector_model: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_the_layout_of_a_uuid_version_7() {
        let keys = KeySequence { unix_micros: 0x017F_22E2_79B0 * 1_000 + 500, nonce: u64::MAX };

        assert_eq!(keys.key(0).as_str(), "017f22e2-79b0-7800-800f-ffffffffffff");
        assert_eq!(keys.key(999).as_str(), "017f22e2-79b0-7800-be7f-ffffffffffff");
    }

    #[test]
    fn keys_ascend_by_time_and_then_by_position() {
        let mut keys = Vec::new();
        for unix_micros in 1_800_000_000_000_000..1_800_000_000_002_000 {
            let sequence = KeySequence { unix_micros, nonce: rand::random() };
            keys.extend([0, 1, 255, 256, 999].map(|position| sequence.key(position)));
        }

        assert!(keys.is_sorted_by(|a, b| a.as_str() < b.as_str()));
    }
}
