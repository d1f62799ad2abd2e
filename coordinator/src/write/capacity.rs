//! Decides whether there is room for a write that can add data. Deletes are never checked.
//!
//! The checks use only cached reports, so they cost no round trip and lag by a few seconds.

use super::Writer;
use crate::routing::error::RequestError;
use crate::routing::scope::CollectionScope;
use atoll_core::routing::grants::AccessScope;
use atoll_proto::internal::agent::REFERENCE_SCHEMA;
use atoll_proto::types::quota::QuotaLimit;
use atoll_proto::{Distribution, Namespace};

impl Writer {
    /// Returns the limit that a namespace has reached, or `None` if it has room or the request may not
    /// access it.
    pub(super) fn reached_limit(&self, scope: &CollectionScope, namespace: &Namespace) -> Option<QuotaLimit> {
        let quota = scope.collection.settings.namespace_quota?;
        let routes = scope.routes(AccessScope::Namespace(namespace)).ok()?;
        let schemas = routes.iter().map(|route| match scope.collection.settings.distribution {
            Distribution::Hash => (route.group, &*route.schema),
            Distribution::Reference => (route.group, REFERENCE_SCHEMA),
        });
        quota.reached_limit(self.usage_cache.usage(scope.collection_id()?, schemas, namespace.as_str()))
    }

    /// Fails if a namespace's existing entries may not grow.
    pub(super) fn check_room_for_update(
        &self,
        scope: &CollectionScope,
        namespace: &Namespace,
    ) -> Result<(), RequestError> {
        match self.reached_limit(scope, namespace) {
            Some(limit @ QuotaLimit::Bytes(_)) => Err(RequestError::QuotaExceeded(limit)),
            Some(QuotaLimit::Entries(_)) | None => Ok(()),
        }
    }
}
