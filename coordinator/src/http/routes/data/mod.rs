//! Handlers of the data API: collections, aliases, entries, namespaces, search and backups.

pub(crate) mod aliases;
pub(crate) mod backup;
pub(crate) mod collections;
pub(crate) mod entries;
pub(crate) mod import_export;
pub(crate) mod namespaces;
pub(crate) mod recall;
pub(crate) mod reembed;
pub(crate) mod search;
