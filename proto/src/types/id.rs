//! Newtypes for the IDs and counters that the catalog assigns.
//!
//! Values start at 1, and 0 means "unset". The exception is [`ShardId`], which starts at 0.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! numeric_id {
    ($(#[$doc:meta])* $name:ident, $repr:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[serde(transparent)]
        pub struct $name(pub $repr);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

numeric_id!(
    /// The ID of a shard: a range of rows, and the unit of placement. Shard IDs can have gaps.
    ShardId,
    u32
);
numeric_id!(
    /// The ID of a coordinator, which is also its Raft node ID. IDs are never reused, even after a
    /// coordinator loses its disk.
    CoordinatorId,
    u64
);
numeric_id!(
    /// The ID of a worker: a PostgreSQL server and its agent.
    WorkerId,
    u64
);
numeric_id!(
    /// The ID of a group: a set of workers that replicate the same data.
    GroupId,
    u64
);
numeric_id!(
    /// The ID of a collection. A collection that is dropped and recreated gets a new ID.
    CollectionId,
    u64
);
numeric_id!(
    /// A monotonically increasing fencing token for a shard's placement or a group's primary.
    Generation,
    u64
);
numeric_id!(
    /// A version of the catalog: the Raft log index of its last change.
    CatalogVersion,
    u64
);
numeric_id!(
    /// The ID of a shard move: the Raft log index of the entry that started it.
    MoveId,
    u64
);
