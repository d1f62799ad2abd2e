//! The admin handler that lists this coordinator's embedders.

use crate::http::extract::json::Json;
use crate::http::state::AppState;
use atoll_proto::api::admin::{EmbedderInfo, EmbedderList};
use axum::extract::State;

/// List the embedders in this coordinator's configuration.
///
/// Their URLs are omitted, because a URL can contain a secret.
#[utoipa::path(get, path = "/v1/admin/embedders", tag = "admin",
    responses((status = 200, description = "The embedders", body = EmbedderList)))]
pub(crate) async fn embedders(State(app): State<AppState>) -> Json<EmbedderList> {
    let routing = app.node.routing_table();

    let mut embedders = Vec::new();
    for (name, model) in app.embedders.models() {
        let collections = routing.catalog.collections.values();
        let users = collections.filter(|collection| collection.settings.embedder.as_deref() == Some(name));
        let collections = users.map(|collection| collection.name.clone()).collect();
        embedders.push(EmbedderInfo { name: name.to_owned(), model: model.to_owned(), collections });
    }

    Json(EmbedderList { embedders })
}
