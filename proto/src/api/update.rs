//! Request and response types of the endpoint that updates entries by filter.

use crate::Namespace;
use crate::api::entry::Metadata;
use crate::api::filter::Filter;
use serde::{Deserialize, Serialize};

crate::types::object::only_objects!(UpdateEntriesRequest, UpdatePatch);

/// Body of `POST …/entries/update`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct UpdateEntriesRequest {
    /// The namespace whose entries are updated.
    pub namespace: Namespace,
    /// Selects at most 100,000 entries. Must state a condition.
    pub filter: Filter,
    /// The change to apply to each selected entry.
    pub patch: UpdatePatch,
}

/// The change that an update by filter applies. At least one field is required.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct UpdatePatch {
    /// A JSON merge patch (RFC 7396) for the metadata. A null value removes that field.
    #[serde(default, deserialize_with = "crate::types::json::present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub metadata: Option<Metadata>,
    /// Replaces the tags.
    #[serde(default, deserialize_with = "super::entry::non_null", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub tags: Option<Vec<String>>,
}

/// Response of `POST …/entries/update`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdateResponse {
    /// The number of entries that changed. Entries that already matched the patch are not counted.
    pub updated: u64,
}
