//! Request and response types of the alias endpoints. An alias is a second name for a collection.

use crate::CollectionName;
use serde::{Deserialize, Serialize};

crate::types::object::only_objects!(PutAliasRequest);

/// Body of `PUT /v1/aliases/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct PutAliasRequest {
    /// The collection to point to. It cannot be another alias.
    pub collection: CollectionName,
}

/// An alias and its collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AliasInfo {
    /// The alias's name.
    pub name: CollectionName,
    /// The collection that the alias points to.
    pub collection: CollectionName,
}

/// Response of `GET /v1/aliases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AliasList {
    /// All aliases, sorted by name.
    pub aliases: Vec<AliasInfo>,
}
