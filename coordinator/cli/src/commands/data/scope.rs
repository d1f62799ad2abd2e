//! The namespaces of a search, a list or a count. The default is all that the API key allows.

use crate::output::error::CommandError;
use atoll_client::{Client, Method, RequestBuilder, Response, path};
use atoll_proto::api::entry::NamespacePage;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::types::limits::MAX_SEARCH_NAMESPACES;
use atoll_proto::{CollectionName, Namespace};
use serde_json::{Value, json};

/// The options that select namespaces.
#[derive(Debug, clap::Args)]
pub(super) struct ScopeSelector {
    /// Select this namespace (repeatable). Defaults to all namespaces that the API key allows.
    #[arg(short, long, value_name = "NAMESPACE", conflicts_with = "prefix")]
    namespace: Vec<Namespace>,
    /// Select all namespaces that start with this prefix.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
}

impl ScopeSelector {
    /// Adds the selected namespaces to `body`, and posts it to `route` of the collection.
    pub(super) async fn post(
        &self,
        client: &Client,
        collection: &CollectionName,
        route: &str,
        mut body: Value,
    ) -> Result<Response, CommandError> {
        let request_path = path::collection(collection, route);
        let request = || client.request(Method::POST, &request_path);

        if let Some(prefix) = &self.prefix {
            body["prefix"] = json!(prefix);
        } else if !self.namespace.is_empty() {
            body["namespaces"] = json!(self.namespace);
        } else {
            body["all"] = json!(true);
            return send_to_allowed_namespaces(client, collection, request, body).await;
        }

        Ok(request().json(&body).send().await?)
    }
}

/// Sends a `body` that selects all namespaces. If the API key is limited to some, sends it again for
/// those of them that have entries.
pub(super) async fn send_to_allowed_namespaces(
    client: &Client,
    collection: &CollectionName,
    request: impl Fn() -> RequestBuilder,
    mut body: Value,
) -> Result<Response, CommandError> {
    debug_assert_eq!(body["all"], true, "the body selects all namespaces");

    let forbidden = match request().json(&body).send().await {
        Err(error) if error.is(ProblemCode::Forbidden) => CommandError::from(error),
        result => return Ok(result?),
    };

    let page_path = path::collection(collection, &format!("/namespaces?limit={MAX_SEARCH_NAMESPACES}"));
    let NamespacePage { mut namespaces, next_cursor, .. } = client.get(&page_path).await?.json()?;
    if next_cursor.is_some() {
        let step = "the API key allows too many namespaces to select by default; pass --prefix or --namespace";
        return Err(forbidden.with_next_step(ProblemCode::Forbidden, Some(step.to_owned())));
    }

    // The API accepts neither `all` nor `exclude` together with `namespaces`.
    let members = body.as_object_mut().expect("a request body is an object");
    members.remove("all");
    if let Some(Value::Array(excluded)) = members.remove("exclude") {
        namespaces.retain(|namespace| !excluded.iter().any(|name| name == namespace));
    }
    members.insert("namespaces".to_owned(), json!(namespaces));

    Ok(request().json(&body).send().await?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;

    const FORBIDDEN: (u16, &str) = (403, r#"{"code":"forbidden"}"#);

    async fn send(fake: &FakeCoordinator) -> Result<Response, CommandError> {
        let client = fake.client();
        let request = || client.request(Method::POST, "/v1/collections/c/search");
        let body = json!({"all": true, "exclude": ["b"]});
        send_to_allowed_namespaces(&client, &"c".parse().unwrap(), request, body).await
    }

    #[tokio::test]
    async fn limited_key_selects_its_namespaces_except_the_excluded_ones() {
        let page = (200, r#"{"namespaces":["a","b"]}"#);
        let fake = FakeCoordinator::with_responses(vec![FORBIDDEN, page, (200, "{}")]).await;
        send(&fake).await.unwrap();

        fake.next_request().await;
        fake.next_request().await;
        let repeated = fake.next_request().await;
        assert!(repeated.ends_with(r#"{"namespaces":["a"]}"#), "{repeated}");
    }

    #[tokio::test]
    async fn incomplete_list_of_namespaces_is_an_error() {
        let page = (200, r#"{"namespaces":["a"],"next_cursor":"x"}"#);
        let fake = FakeCoordinator::with_responses(vec![FORBIDDEN, page, (200, "{}")]).await;
        assert!(matches!(send(&fake).await, Err(CommandError::WithNextStep { .. })));
    }
}
