//! Admin handlers for the WAL archive, base backups and restore points.

use crate::control::archive::ClusterArchive;
use crate::http::extract::json::{Json, JsonBody};
use crate::http::extract::request_options::RequestOptions;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_proto::api::archive::{ArchiveOverview, CreateRestorePointRequest, RestorePoint, StartBaseBackupsRequest};
use axum::extract::State;
use std::time::Duration;

/// Default timeout for the agents to read the repository.
const DEFAULT_STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// Default timeout for creating a restore point and archiving it.
const DEFAULT_POINT_TIMEOUT: Duration = Duration::from_secs(55);

/// Show each group's archive, and the times and restore points that the cluster can be restored to.
#[utoipa::path(get, path = "/v1/admin/archive", tag = "archive",
    responses((status = 200, description = "The state of the archive", body = ArchiveOverview)))]
pub(crate) async fn show(State(app): State<AppState>, options: RequestOptions) -> ApiResult<Json<ArchiveOverview>> {
    let archive = ClusterArchive::new(app.node.clone());
    let deadline = options.deadline_or(DEFAULT_STATUS_TIMEOUT);
    Ok(Json(archive.overview(deadline).await))
}

/// Start a base backup in every group that archives.
///
/// The response does not wait for the backups. A group that is already taking one continues with it.
#[utoipa::path(post, path = "/v1/admin/archive/backups", tag = "archive", request_body = StartBaseBackupsRequest,
    responses((status = 200, description = "The base backups have started", body = ArchiveOverview)))]
pub(crate) async fn start_backups(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<StartBaseBackupsRequest>,
) -> ApiResult<Json<ArchiveOverview>> {
    let archive = ClusterArchive::new(app.node.clone());
    let deadline = options.deadline_or(DEFAULT_STATUS_TIMEOUT);
    archive.start_backups(body.value.full, deadline).await?;
    Ok(Json(archive.overview(deadline).await))
}

/// Create a restore point, which is a consistent cut through all groups.
///
/// Writes are blocked briefly in all groups. The response is sent once the point is archived.
#[utoipa::path(post, path = "/v1/admin/archive/restore-points", tag = "archive",
    request_body = CreateRestorePointRequest,
    responses((status = 200, description = "The point is archived", body = RestorePoint)))]
pub(crate) async fn create_restore_point(
    State(app): State<AppState>,
    options: RequestOptions,
    body: JsonBody<CreateRestorePointRequest>,
) -> ApiResult<Json<RestorePoint>> {
    let archive = ClusterArchive::new(app.node.clone());
    let deadline = options.deadline_or(DEFAULT_POINT_TIMEOUT);
    let id = archive.create_restore_point(&body.value.name, deadline).await?;
    Ok(Json(RestorePoint { name: id.name().to_owned(), unix_ms: id.unix_ms(), id }))
}
