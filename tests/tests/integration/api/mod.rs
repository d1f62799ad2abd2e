//! The HTTP API: input validation, listing, export and the OpenAPI document.

mod accepted_input;
mod browser_pages;
mod input_validation;
mod list_across_namespaces;
mod list_and_export;
mod openapi;
mod primary_key_lookup;
mod response_fields;
