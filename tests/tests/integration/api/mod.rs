//! The HTTP API: input validation, listing, export and the OpenAPI document.

mod accepted_input;
mod browser_pages;
mod collection_patch;
mod count_groups;
mod input_validation;
mod list_across_namespaces;
mod list_and_export;
mod mcp;
pub(crate) mod metrics;
mod nesting;
mod openapi;
mod openapi_examples;
mod overload_and_shutdown;
mod primary_key_lookup;
mod response_fields;
mod service_endpoints;
mod slow_readers;
mod standby_entry_reads;
mod ttl_expiry;
