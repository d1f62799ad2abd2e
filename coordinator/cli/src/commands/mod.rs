//! The subcommands other than `dev`, and shared options and helpers.

pub(crate) mod admin;
pub(crate) mod confirm;
pub(crate) mod connection;
pub(crate) mod data;
pub(crate) mod host;
mod internal_listener;
pub(crate) mod plan;
pub(crate) mod poll;
mod postgres;
pub(crate) mod server;
pub(crate) mod signals;
pub(crate) mod sql;

use atoll_proto::CollectionName;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;
use serde::de::value::{Error as WordError, StrDeserializer};

/// The `--collection` option, shared by the commands that operate on one collection.
#[derive(Debug, clap::Args)]
pub(crate) struct CollectionSelector {
    /// Name of an existing collection. A new cluster has `memory_entries`, with 384 dimensions.
    #[arg(short, long, value_name = "NAME", default_value = "memory_entries")]
    pub(crate) collection: CollectionName,
}

/// Returns a clap parser that accepts one of `values` and deserializes it as `T`. This keeps the
/// API types independent of clap.
pub(crate) fn one_of<T>(values: &'static [&'static str]) -> impl TypedValueParser<Value = T>
where
    T: DeserializeOwned + Clone + Send + Sync + 'static,
{
    PossibleValuesParser::new(values)
        .try_map(|value| T::deserialize(StrDeserializer::<WordError>::new(&value)).map_err(|error| error.to_string()))
}
