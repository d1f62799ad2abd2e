//! Builds the router and the OpenAPI document from a single route list, so that they cannot
//! diverge. `/metrics`, `/openapi.json` ([`service::undocumented_routes`]), `/mcp` and the pages
//! for browsers are routed elsewhere and left undocumented.

use super::openapi_examples::add_examples;
use super::routes::admin::{
    activity, archive, cluster, credentials, embedders, failover, groups, index_builds, keys, moves, rebalance,
    rebalance_policy, rebalance_run, replicas, reshard, sql,
};
use super::routes::data::{aliases, backup, collections, entries, import_export, namespaces, recall, reembed, search};
use super::routes::service;
use super::state::AppState;
use std::collections::BTreeMap;
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::tag::TagBuilder;
use utoipa::openapi::{
    Content, InfoBuilder, Object, OpenApi, OpenApiBuilder, Ref, RefOr, ResponseBuilder, Schema, Type,
};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

const SECURITY_SCHEME: &str = "api_key";

/// The sections of the API page, in order, with their descriptions.
const TAGS: &[(&str, &str)] = &[
    ("search", "Search by vector, by keyword or by both"),
    ("entries", "Write, read, list, count and delete entries"),
    ("collections", "Distributed tables of entries"),
    ("namespaces", "The tenants of a collection"),
    ("aliases", "Second names for collections"),
    ("recall", "Measure the quality of approximate searches"),
    ("keys", "API keys. Once the first key exists, every request needs one."),
    ("sql", "Read-only SQL access to the shards"),
    ("backup", "Logical backups"),
    ("archive", "Base backups and restore points"),
    ("moves", "Move, split and compact shards"),
    ("admin", "Coordinators, groups, rebalancing and findings"),
    ("service", "Health checks and the version"),
];

/// Returns all documented routes.
pub(super) fn routes() -> OpenApiRouter<AppState> {
    let info = InfoBuilder::new()
        .title("Atoll")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(
            "Vector search and storage, sharded across PostgreSQL servers. The examples use the sample data of \
             `atoll dev --sample`.",
        ))
        .build();
    let tags =
        TAGS.iter().map(|(name, description)| TagBuilder::new().name(*name).description(Some(*description)).build());
    let document = OpenApiBuilder::new().info(info).tags(Some(tags)).build();

    OpenApiRouter::with_openapi(document)
        .routes(routes!(collections::list))
        .routes(routes!(collections::show, collections::put, collections::patch, collections::delete))
        .routes(routes!(collections::reindex))
        .routes(routes!(reembed::start_reembed, reembed::cancel_reembed))
        .routes(routes!(aliases::list))
        .routes(routes!(aliases::show, aliases::put, aliases::delete))
        .routes(routes!(entries::write))
        .routes(routes!(entries::append))
        .routes(routes!(entries::get_one, entries::put, entries::patch, entries::delete_one))
        .routes(routes!(entries::get_many))
        .routes(routes!(entries::update_many))
        .routes(routes!(entries::delete_many))
        .routes(routes!(entries::list))
        .routes(routes!(entries::count))
        .routes(routes!(import_export::import))
        .routes(routes!(import_export::export))
        .routes(routes!(backup::backup))
        .routes(routes!(backup::restore))
        .routes(routes!(credentials::restore_credentials))
        .routes(routes!(namespaces::list))
        .routes(routes!(namespaces::show, namespaces::delete))
        .routes(routes!(search::search))
        .routes(routes!(search::batch))
        .routes(routes!(search::explain))
        .routes(routes!(recall::show, recall::measure))
        .routes(routes!(cluster::cluster))
        .routes(routes!(cluster::add_coordinator))
        .routes(routes!(cluster::remove_coordinator))
        .routes(routes!(cluster::workers))
        .routes(routes!(groups::groups))
        .routes(routes!(groups::drain))
        .routes(routes!(groups::activate))
        .routes(routes!(groups::acknowledge_loss))
        .routes(routes!(replicas::resize, groups::remove))
        .routes(routes!(failover::failover))
        .routes(routes!(failover::accept_loss))
        .routes(routes!(cluster::shards))
        .routes(routes!(cluster::findings))
        .routes(routes!(activity::events))
        .routes(routes!(activity::traffic))
        .routes(routes!(moves::list, moves::start))
        .routes(routes!(moves::show))
        .routes(routes!(moves::cancel))
        .routes(routes!(reshard::split))
        .routes(routes!(reshard::compact))
        .routes(routes!(reshard::isolate))
        .routes(routes!(reshard::spread))
        .routes(routes!(index_builds::builds))
        .routes(routes!(embedders::embedders))
        .routes(routes!(archive::show))
        .routes(routes!(archive::start_backups))
        .routes(routes!(archive::create_restore_point))
        .routes(routes!(rebalance::plan))
        .routes(routes!(rebalance::show_plan))
        .routes(routes!(rebalance_run::apply))
        .routes(routes!(rebalance_run::pause))
        .routes(routes!(rebalance_run::resume))
        .routes(routes!(rebalance_run::cancel))
        .routes(routes!(rebalance_run::status))
        .routes(routes!(rebalance_policy::show, rebalance_policy::put))
        .routes(routes!(keys::list, keys::create))
        .routes(routes!(keys::remove))
        .routes(routes!(sql::list, sql::create))
        .routes(routes!(sql::remove))
        .routes(routes!(sql::shards))
        .routes(routes!(sql::namespace_shards))
        .routes(routes!(sql::reference_copy))
        .routes(routes!(service::healthz))
        .routes(routes!(service::readyz))
        .routes(routes!(service::version))
}

/// Returns the OpenAPI 3.1 document of the public API.
pub fn openapi() -> OpenApi {
    let mut api = routes().into_openapi();

    for (path, item) in &mut api.paths.paths {
        let operations = [&mut item.get, &mut item.put, &mut item.post, &mut item.patch, &mut item.delete];
        for operation in operations.into_iter().flatten() {
            prefix_operation_id(operation);
            add_examples(operation);
            if path.starts_with("/v1/") {
                operation.responses.responses.insert("default".to_owned(), problem_response().into());
                // The empty requirement makes the key optional, because a cluster may have no keys.
                let with_key = SecurityRequirement::new(SECURITY_SCHEME, Vec::<String>::new());
                operation.security = Some(vec![with_key, SecurityRequirement::default()]);
            }
        }
    }

    if let Some(components) = &mut api.components {
        merge_flattened(&mut components.schemas);

        let bearer = HttpBuilder::new()
            .scheme(HttpAuthScheme::Bearer)
            .description(Some("An API key from `atoll key create`. Required once the cluster has any key."));
        components.add_security_scheme(SECURITY_SCHEME, RefOr::T(SecurityScheme::Http(bearer.build())));
    }

    api
}

/// Replaces each `allOf` schema, which utoipa generates for `#[serde(flatten)]`, with a single
/// object that has all the fields. No value can satisfy the `allOf` if one of its parts forbids
/// additional properties.
fn merge_flattened(schemas: &mut BTreeMap<String, RefOr<Schema>>) {
    let originals = schemas.clone();
    for schema in schemas.values_mut() {
        let RefOr::T(Schema::AllOf(parts)) = schema else { continue };

        let mut merged = Object::with_type(Type::Object);
        merged.description.clone_from(&parts.description);
        for part in &parts.items {
            let part = match part {
                RefOr::Ref(reference) => reference.ref_location.rsplit('/').next().and_then(|name| originals.get(name)),
                RefOr::T(_) => Some(part),
            };
            if let Some(RefOr::T(Schema::Object(part))) = part {
                merged.properties.extend(part.properties.clone());
                merged.required.extend(part.required.clone());
            }
        }

        *schema = RefOr::T(Schema::Object(merged));
    }
}

/// Returns the default (error) response that all API operations share.
fn problem_response() -> utoipa::openapi::Response {
    let problem = Content::new(Some(Ref::from_schema_name("Problem")));
    ResponseBuilder::new()
        .description("An error, as a problem document")
        .content("application/problem+json", problem)
        .build()
}

/// Prefixes the operation ID with the operation's tag. Handlers in different modules share names
/// such as `list`, but operation IDs must be unique.
fn prefix_operation_id(operation: &mut Operation) {
    let tag = operation.tags.as_ref().and_then(|tags| tags.first());
    if let (Some(tag), Some(function)) = (tag, &operation.operation_id) {
        operation.operation_id = Some(format!("{tag}_{function}"));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::collection::{CollectionInfo, CollectionSettings, CollectionState, IndexStatus};
    use atoll_proto::api::problem::ProblemCode;
    use serde_json::{Value, json};

    fn schema(name: &str) -> Value {
        serde_json::to_value(openapi()).unwrap()["components"]["schemas"][name].clone()
    }

    #[test]
    fn problem_code_schema_matches_the_serialized_codes() {
        assert_eq!(schema("ProblemCode")["enum"], json!(ProblemCode::ALL));
    }

    #[test]
    fn every_operation_has_a_section_and_every_body_has_an_example() {
        let api = serde_json::to_value(openapi()).unwrap();
        assert_eq!([&api["tags"][0]["name"], &api["tags"][1]["name"]], ["search", "entries"]);

        let items = api["paths"].as_object().unwrap().values();
        for operation in items.flat_map(|item| item.as_object().unwrap().values()) {
            let id = &operation["operationId"];
            assert!(TAGS.iter().any(|(name, _)| operation["tags"][0] == *name), "{id} has an unlisted tag");

            let mut contents = operation["requestBody"]["content"].as_object().into_iter().flatten();
            assert!(contents.all(|(_, content)| !content["example"].is_null()), "{id} needs an example body");
        }
    }

    #[test]
    fn flattened_type_is_described_as_a_single_object() {
        let schema_json = schema("CollectionInfo");
        let info = CollectionInfo {
            name: "docs".parse().unwrap(),
            state: CollectionState::Active,
            settings: CollectionSettings::memory_entries(),
            entries: None,
            bytes: None,
            index_status: IndexStatus::default(),
            text_index_status: None,
            table: None,
            reembed: None,
        };
        let fields = |value: &Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
        assert_eq!(fields(&schema_json["properties"]), fields(&serde_json::to_value(info).unwrap()), "{schema_json}");
        assert!(schema_json.get("additionalProperties").is_none(), "{schema_json}");
        assert!(!serde_json::to_string(&openapi()).unwrap().contains("allOf"));
    }
}
