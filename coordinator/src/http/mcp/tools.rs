//! The tools' definitions, and the translation of each call to a request of the public API.

use super::api_client::{ApiClient, ToolResult};
use super::arguments::{
    KeysArguments, ListArguments, ListCollectionsArguments, ListNamespacesArguments, ReadArguments, SearchArguments,
    SearchMode, StoreArguments,
};
use super::normalize::normalize;
use super::results::{
    CollectionSummary, Collections, DeleteResult, Memory, MemoryField, MemoryList, MemoryPage, MemoryPart,
    NamespacePage, SearchResult, StoreResult,
};
use super::shorten::{CONTENT_CHARS, count_fitting, fit_memories, json_chars, leading_text};
use crate::routing::json_input;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_proto::api::collection::{CollectionInfo, CollectionList};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::types::limits::MAX_BATCH_ENTRIES;
use atoll_proto::{CollectionName, Namespace};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rmcp::model::{JsonObject, Tool, ToolAnnotations};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The length of the end of a long parse error that is returned to the caller.
pub(super) const ERROR_TAIL_CHARS: usize = 400;

/// Smaller than the API's default, because the page goes into a language model's context.
const DEFAULT_PAGE_ENTRIES: u32 = 20;
const PAGE_NAMESPACES: usize = 100;

/// The namespace of a memory that is stored without one, if the API key allows all namespaces.
const DEFAULT_NAMESPACE: &str = "default";

/// Returns the tools that [`call`] executes.
pub(super) fn definitions() -> Vec<Tool> {
    let read = |title: &str| ToolAnnotations::with_title(title).read_only(true).destructive(false);
    let write = |title: &str| ToolAnnotations::with_title(title).read_only(false).destructive(true);

    vec![
        define::<ListCollectionsArguments, Collections>(
            "list_collections",
            read("List collections"),
            "List the collections, how each can be searched, and the namespaces that you may use. Call this first.",
        ),
        define::<ListNamespacesArguments, NamespacePage>(
            "list_namespaces",
            read("List namespaces"),
            "List the allowed namespaces that contain memories. Storing a memory creates its namespace.",
        ),
        define::<StoreArguments, StoreResult>(
            "store_memory",
            write("Store a memory"),
            "Remember a fact, preference or decision for later conversations, and return its key. Omit `key` to add \
             a memory. Pass an existing key to replace that memory entirely, including its metadata and tags.",
        ),
        define::<SearchArguments, SearchResult>(
            "search_memories",
            read("Search memories"),
            "Find the memories that are most relevant to a question or to keywords, best first. The closest \
             memories may still be irrelevant, so read them before you rely on them.",
        ),
        define::<ListArguments, MemoryPage>(
            "list_memories",
            read("List memories"),
            "Browse memories one page at a time, most recently changed first. To find memories about a topic, use \
             search_memories instead.",
        ),
        define::<KeysArguments, MemoryList>(
            "get_memories",
            read("Get memories"),
            "Read memories by their keys. Keys that do not exist are left out of the result.",
        ),
        define::<ReadArguments, MemoryPart>(
            "read_memory",
            read("Read a long memory"),
            "Read the complete value, metadata or tags of a memory that another tool has shortened, one part at a time.",
        ),
        define::<KeysArguments, DeleteResult>(
            "delete_memories",
            write("Delete memories").idempotent(true),
            "Permanently delete memories by their keys. Find the keys with search_memories or list_memories.",
        ),
    ]
}

fn define<Arguments: JsonSchema + 'static, Output: JsonSchema + 'static>(
    name: &'static str,
    annotations: ToolAnnotations,
    description: &'static str,
) -> Tool {
    Tool::new(name, description, JsonObject::new())
        .with_input_schema::<Arguments>()
        .with_output_schema::<Output>()
        .with_annotations(annotations.open_world(false))
}

/// Executes a tool and returns its structured result, or `None` if there is no such tool.
pub(super) async fn call(api: &ApiClient<'_>, name: &str, arguments: JsonObject) -> Option<ToolResult<Value>> {
    Some(match name {
        "list_collections" => run(arguments, |arguments| list_collections(api, arguments)).await,
        "list_namespaces" => run(arguments, |arguments| list_namespaces(api, arguments)).await,
        "store_memory" => run(arguments, |arguments| store(api, arguments)).await,
        "search_memories" => run(arguments, |arguments| search(api, arguments)).await,
        "list_memories" => run(arguments, |arguments| list(api, arguments)).await,
        "get_memories" => run(arguments, |arguments| get(api, arguments)).await,
        "read_memory" => run(arguments, |arguments| read_part(api, arguments)).await,
        "delete_memories" => run(arguments, |arguments| delete(api, arguments)).await,
        _ => return None,
    })
}

/// Parses the arguments, runs `tool` and serializes its result.
async fn run<A, R, F>(arguments: JsonObject, tool: impl FnOnce(A) -> F) -> ToolResult<Value>
where
    A: DeserializeOwned + JsonSchema,
    R: Serialize,
    F: Future<Output = ToolResult<R>>,
{
    let arguments = normalize(arguments, schemars::schema_for!(A).as_value(), "")?;
    let text = Value::Object(arguments).to_string();
    let invalid = |error| json_input::describe_error::<A>(text.as_bytes(), &error, ERROR_TAIL_CHARS);

    let running = tool(serde_json::from_str(&text).map_err(invalid)?);
    let result = running.await?;
    Ok(json!(result))
}

async fn list_collections(api: &ApiClient<'_>, arguments: ListCollectionsArguments) -> ToolResult<Collections> {
    let list: CollectionList = api.get("/v1/collections").await?;

    let summarize = |info: CollectionInfo| CollectionSummary {
        name: info.name.to_string(),
        embeds_text: info.settings.embedder.is_some(),
        keyword_search: info.settings.text_index.is_some(),
        dimensions: info.settings.dimensions,
    };
    let mut collections: Vec<CollectionSummary> = list.collections.into_iter().map(summarize).collect();
    // The API sorts the collections by name.
    let previous_name = arguments.cursor.unwrap_or_default();
    collections.retain(|collection| collection.name > previous_name);

    let left_out = collections.split_off(count_fitting(&collections, CONTENT_CHARS / 2));
    let next_cursor = collections.last().filter(|_| !left_out.is_empty()).map(|last| last.name.clone());

    let mut allowed_namespaces = allowed_namespaces(&api.grant);
    let hidden = allowed_namespaces.split_off(count_fitting(&allowed_namespaces, CONTENT_CHARS / 2)).len();
    let note = (hidden > 0).then(|| format!("{hidden} more namespaces are allowed. Call list_namespaces to see them."));

    Ok(Collections { collections, allowed_namespaces, next_cursor, note })
}

async fn list_namespaces(api: &ApiClient<'_>, arguments: ListNamespacesArguments) -> ToolResult<NamespacePage> {
    let ListNamespacesArguments { collection, prefix, cursor } = arguments;
    let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let cursor = cursor.map(|cursor| format!("&cursor={}", encode(&cursor))).unwrap_or_default();
    let uri = format!("/v1/collections/{}/namespaces?prefix={}{cursor}", collection.0, encode(&prefix));

    // Only the API can make the cursor of a shorter page. The limit falls with each attempt.
    let mut limit = PAGE_NAMESPACES;
    loop {
        let page: NamespacePage = api.get(&format!("{uri}&limit={limit}")).await?;
        limit = count_fitting(&page.namespaces, CONTENT_CHARS.saturating_sub(json_chars(&page.next_cursor)));
        if limit == page.namespaces.len() {
            return Ok(page);
        }
    }
}

async fn store(api: &ApiClient<'_>, arguments: StoreArguments) -> ToolResult<StoreResult> {
    #[derive(Deserialize)]
    struct BatchResponse {
        results: [StoreResult; 1],
    }

    let StoreArguments { value, collection, namespace, key, metadata, tags, ttl_seconds, vector } = arguments;
    let namespace = namespace_or_default(&api.grant, namespace)?;
    let key = key.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let mut entry = without_nulls(json!({
        "namespace": namespace, "key": key, "value": value, "metadata": metadata, "tags": tags,
        "ttl_seconds": ttl_seconds, "vector": vector,
    }));

    // An agent usually cannot compute a vector, but can still find the memory by keywords.
    let is_keyword_only = api.settings(&collection.0).is_some_and(|settings| {
        settings.dimensions.is_some() && settings.embedder.is_none() && settings.text_index.is_some()
    });
    if is_keyword_only && vector.is_none() {
        entry["vector"] = Value::Null;
    }

    let body = json!({ "entries": [entry] });
    match api.post::<BatchResponse>(&collection.0, "entries", body).await {
        Ok(BatchResponse { results: [result] }) => Ok(result),
        Err(mut problem) => {
            if problem.code == ProblemCode::WriteOutcomeUnknown {
                problem.detail = format!("the memory may or may not be stored; retry with the key {key:?}");
            }
            if vector.is_none() {
                explain_missing_vector(api, &collection.0, &mut problem);
            }
            Err(problem)
        }
    }
}

/// Rewords the API's error about an omitted vector for a caller who expects the server to compute it.
fn explain_missing_vector(api: &ApiClient<'_>, collection: &CollectionName, problem: &mut Problem) {
    if let [error] = problem.errors.as_mut_slice()
        && error.pointer == "/entries/0/vector"
        && api.settings(collection).is_some_and(|settings| settings.embedder.is_none())
    {
        error.detail = format!(
            "collection {collection} has no embedder, so a new memory requires `vector`; pass one, or select another \
             collection with `collection` (see list_collections)"
        );
        problem.detail.clone_from(&error.detail);
    }
}

async fn search(api: &ApiClient<'_>, arguments: SearchArguments) -> ToolResult<SearchResult> {
    let SearchArguments { text, collection, namespace, prefix, k, offset, recency, filter, mode, vector } = arguments;

    // Agents send a text along with its vector, but a vector search takes only one query.
    let has_text_index = api.settings(&collection.0).is_some_and(|settings| settings.text_index.is_some());
    let ranks_by_words = mode.map_or(has_text_index, |mode| mode != SearchMode::Vector);
    let text = text.filter(|_| ranks_by_words || vector.is_none());

    let mut body = scope(&api.grant, namespace, prefix)?;
    body["mode"] = json!(mode);
    body["text"] = json!(text);
    body["vector"] = json!(vector);
    body["k"] = json!(k);
    body["offset"] = json!(offset);
    body["recency"] = json!(recency);
    body["include"] = json!(text.is_some().then_some(["value", "metadata", "tags", "highlight"]));
    body["filter"] = json!(filter);
    // MCP clients carry no session token, so a cached response could miss a memory that they
    // stored through another coordinator.
    body["cache"] = json!("bypass");
    if mode.is_none() {
        // The keyword ranking is enough if the embedder fails, but every shard must still respond.
        body["partial"] = json!({ "allow": true, "min_coverage": 1 });
    }

    let mut result: SearchResult = api.post(&collection.0, "search", without_nulls(body)).await?;
    let removed = fit_memories(&mut result.memories, CONTENT_CHARS.saturating_sub(json_chars(&result.embedder_error)));
    let next_offset = offset.unwrap_or(0) as usize + result.memories.len();
    result.note = describe_omissions(&result.memories, removed, &format!("Search again with offset {next_offset}."));

    Ok(result)
}

async fn list(api: &ApiClient<'_>, arguments: ListArguments) -> ToolResult<MemoryPage> {
    let ListArguments { collection, namespace, prefix, filter, order, limit, cursor } = arguments;

    let mut body = scope(&api.grant, namespace, prefix)?;
    body["filter"] = json!(filter);
    body["order"] = json!(order.as_deref().unwrap_or("updated_at:desc"));
    body["limit"] = json!(limit.unwrap_or(DEFAULT_PAGE_ENTRIES));
    body["cursor"] = json!(cursor);

    // Only the API can make the cursor of a shorter page. The limit falls with each attempt.
    let mut total_removed = 0;
    loop {
        let mut page: MemoryPage = api.post(&collection.0, "entries/list", body.clone()).await?;
        // A cursor contains the last memory's value of the sort field.
        let cursor_chars = json_chars(&page.next_cursor);
        if cursor_chars > CONTENT_CHARS / 2 {
            return Err(Problem::invalid("/order", "this field has texts that are too long; order by another").into());
        }

        let removed = fit_memories(&mut page.memories, CONTENT_CHARS - cursor_chars);
        if removed == 0 {
            page.note = describe_omissions(&page.memories, total_removed, "Continue with next_cursor.");
            return Ok(page);
        }

        total_removed += removed;
        body["limit"] = json!(page.memories.len());
    }
}

async fn get(api: &ApiClient<'_>, arguments: KeysArguments) -> ToolResult<MemoryList> {
    let namespace = namespace_or_default(&api.grant, arguments.namespace)?;
    let mut list: MemoryList =
        post_keys(api, &arguments.collection.0, "entries/get", &namespace, &arguments.keys).await?;

    let removed = fit_memories(&mut list.memories, CONTENT_CHARS);
    list.note = describe_omissions(&list.memories, removed, "Call again with the keys after the last one shown.");
    Ok(list)
}

async fn read_part(api: &ApiClient<'_>, arguments: ReadArguments) -> ToolResult<MemoryPart> {
    let ReadArguments { key, collection, namespace, field, offset } = arguments;
    let namespace = namespace_or_default(&api.grant, namespace)?;
    let mut list: MemoryList = post_keys(api, &collection.0, "entries/get", &namespace, &[key]).await?;
    let Some(memory) = list.memories.pop() else {
        let detail = format!("namespace {namespace} has no memory with this key; check `namespace` and `key`");
        return Err(Problem::new(ProblemCode::EntryNotFound, detail).into());
    };

    let text = match field.unwrap_or(MemoryField::Value) {
        MemoryField::Value => memory.value.unwrap_or_default(),
        MemoryField::Metadata => json!(memory.metadata).to_string(),
        MemoryField::Tags => json!(memory.tags).to_string(),
    };

    let offset = offset.unwrap_or(0) as usize;
    let rest = text.char_indices().nth(offset).map_or("", |(start, _)| &text[start..]);
    let part = leading_text(rest, CONTENT_CHARS);
    let next_offset = (part.len() < rest.len()).then(|| offset + part.chars().count());

    Ok(MemoryPart {
        text: part.to_owned(),
        total_chars: text.chars().count(),
        next_offset,
        updated_at: memory.updated_at,
    })
}

async fn delete(api: &ApiClient<'_>, arguments: KeysArguments) -> ToolResult<DeleteResult> {
    // The keys may come from a search of all namespaces, and name other memories in the default one.
    if arguments.namespace.is_none() && api.grant.covers(AccessScope::All) {
        let detail = "a delete requires `namespace`; pass the one that the memories were returned with";
        return Err(Problem::invalid("/namespace", detail).into());
    }

    let namespace = namespace_or_default(&api.grant, arguments.namespace)?;
    post_keys(api, &arguments.collection.0, "entries/delete", &namespace, &arguments.keys).await
}

/// Returns the note for a result with `memories`, from which `removed` further ones were left out.
fn describe_omissions(memories: &[Memory], removed: usize, next_step: &str) -> Option<String> {
    let mut sentences = Vec::new();
    if memories.iter().any(|memory| !memory.shortened.is_empty()) {
        let sentence = "The fields in `shortened` are incomplete. Call read_memory for the rest, especially before \
                        you store such a memory again.";
        sentences.push(sentence.to_owned());
    }
    if removed > 0 {
        sentences.push(format!("The result had no room for {removed} more. {next_step}"));
    }

    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Posts the IDs of some entries to `route`.
async fn post_keys<T: DeserializeOwned>(
    api: &ApiClient<'_>,
    collection: &CollectionName,
    route: &'static str,
    namespace: &Namespace,
    keys: &[String],
) -> ToolResult<T> {
    // The namespace is repeated for each key, so the keys are bounded before the body is built.
    if keys.len() > MAX_BATCH_ENTRIES {
        return Err(Problem::invalid("/keys", format!("a call may have at most {MAX_BATCH_ENTRIES} keys")).into());
    }

    let ids: Vec<Value> = keys.iter().map(|key| json!({ "namespace": namespace, "key": key })).collect();
    let body = json!({ "ids": ids });
    api.post(collection, route, body).await
}

/// Returns the given namespace, or else the only one that the API key allows, or else the default
/// one if the key allows all.
fn namespace_or_default(grant: &NamespaceGrant, namespace: Option<String>) -> ToolResult<Namespace> {
    match (namespace, grant.scopes_with_prefix("").as_slice()) {
        (Some(name), _) => {
            Ok(Namespace::parse(&name).map_err(|error| Problem::invalid("/namespace", error.to_string()))?)
        }
        (None, [AccessScope::Namespace(only)]) => Ok(Namespace::clone(only)),
        (None, [AccessScope::All]) => Ok(Namespace::parse(DEFAULT_NAMESPACE).expect("the name is valid")),
        (None, _) => Err(namespace_required(grant)),
    }
}

/// Returns a request body that selects the namespaces of a search or a list. The default is all
/// that the API key allows, if one request can select them.
fn scope(grant: &NamespaceGrant, namespace: Option<String>, prefix: Option<String>) -> ToolResult<Value> {
    match (namespace, prefix) {
        (Some(_), Some(_)) => return Err(Problem::invalid("/prefix", "pass either namespace or prefix").into()),
        (Some(namespace), None) => return Ok(json!({ "namespaces": [namespace] })),
        (None, Some(prefix)) => return Ok(json!({ "prefix": prefix })),
        (None, None) => {}
    }

    let scopes = grant.scopes_with_prefix("");
    let mut namespaces = Vec::new();
    for scope in &scopes {
        match scope {
            AccessScope::All => return Ok(json!({ "all": true })),
            AccessScope::Prefix(prefix) if scopes.len() == 1 => return Ok(json!({ "prefix": prefix })),
            AccessScope::Prefix(_) => return Err(namespace_required(grant)),
            AccessScope::Namespace(namespace) => namespaces.push(namespace.as_str()),
        }
    }

    Ok(json!({ "namespaces": namespaces }))
}

fn namespace_required(grant: &NamespaceGrant) -> Box<Problem> {
    let allowed = allowed_namespaces(grant).join(", ");
    let detail = format!("pass a namespace that matches one of these, where a final * is any text: {allowed}");
    Box::new(Problem::invalid("/namespace", detail))
}

/// Returns the grant's namespaces as patterns.
fn allowed_namespaces(grant: &NamespaceGrant) -> Vec<String> {
    let pattern = |scope: AccessScope<'_>| match scope {
        AccessScope::Namespace(namespace) => namespace.to_string(),
        AccessScope::Prefix(prefix) => format!("{prefix}*"),
        AccessScope::All => "*".to_owned(),
    };
    grant.scopes_with_prefix("").into_iter().map(pattern).collect()
}

/// Removes an object's null members. The API distinguishes null from an omitted field.
fn without_nulls(mut value: Value) -> Value {
    if let Some(object) = value.as_object_mut() {
        object.retain(|_, member| !member.is_null());
    }
    value
}
