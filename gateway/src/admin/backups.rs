//! Admin routes for backups: archives that are streamed to and from the caller, and those in `backup.target`.
//!
//! Every route that reveals or changes data is a POST, so it needs `admin:write` and is audited.

use axum::body::{Body, HttpBody as _};
use axum::extract::{Path, Request, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Params;
use ultrakv_gateway_core::limits::BACKUP_TIME_MAX;
use ultrakv_gateway_core::problem::{Problem, ProblemBody};
use ultrakv_gateway_core::server::RequestTimer;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::backup::operation::Progress;
use crate::backup::{Archive, PART_TIME_MAX, Restored, Summary, received};
use crate::state::AppState;

pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(status))
        .routes(routes!(export))
        .routes(routes!(import))
        .routes(routes!(prune))
        .routes(routes!(verify))
        .routes(routes!(restore))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Selection {
    service: Option<String>,
}

/// What a new backup holds.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    service: Option<String>,
    blocks: Option<bool>,
}

/// Archives in `backup.target`.
#[derive(Debug, Serialize, ToSchema)]
struct BackupList {
    /// The `name`, `created_unix_ms`, `service` and `bytes` of each archive.
    #[schema(value_type = Vec<Object>)]
    archives: Vec<Archive>,
}

/// An intact archive.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BackupAnswer)]
struct BackupResponse {
    /// The archive's name in `backup.target`.
    name: String,
    /// The archive's `created_unix_ms`, `services`, `tokens`, `entries`, `blocks`, `missed_blocks` and `bytes`.
    #[schema(value_type = Object)]
    contents: Summary,
}

/// The result of a restore.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = RestoreAnswer)]
struct RestoreResponse {
    /// What was restored: the `services`, and the numbers of `tokens`, `entries`, `blocks`, `expired` and `erased` records, and
    /// `refused_blocks`.
    #[schema(value_type = Object)]
    restored: Restored,
}

/// Returns the progress of the backup operation that this node is running.
#[utoipa::path(get, path = "/v1/backups/status", tag = "backups",
    responses((status = 200, description = "The phase, and its progress in bytes.", body = Progress)))]
async fn status(State(state): State<AppState>, _caller: Caller) -> Json<Progress> {
    Json(state.backups.progress())
}

/// Streams a backup to the caller. It holds secrets. If a member fails meanwhile, the response is aborted.
#[utoipa::path(post, path = "/v1/backups/export", tag = "backups",
    params(
        ("service" = Option<String>, Query, description = "Back up only this service."),
        ("blocks" = Option<bool>, Query, description = "With false, back up only entries and metadata."),
    ),
    responses(
        (status = 200, description = "The archive.", content_type = "application/octet-stream", body = Vec<u8>),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
        (status = 409, description = "Another operation is running.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn export(
    State(state): State<AppState>,
    _caller: Caller,
    Extension(timer): Extension<RequestTimer>,
    Params(Contents { service, blocks }): Params<Contents>,
) -> Result<Response, Problem> {
    timer.set(BACKUP_TIME_MAX);
    let chunks = state
        .backups
        .export(service.as_deref(), blocks.unwrap_or(true))
        .await;
    // A caller that uploads the archive reads nothing while it sends a part.
    timer.set(PART_TIME_MAX);
    let chunks = chunks?
        .inspect_ok(move |_| timer.set(PART_TIME_MAX))
        .inspect_err(
            |error| tracing::warn!(code = "backup_interrupted", %error, "a backup was aborted"),
        );
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Restores the archive in the body, replacing the data of its services. Nothing changes unless all of it is intact.
#[utoipa::path(post, path = "/v1/backups/import", tag = "backups",
    params(("service" = Option<String>, Query, description = "Restore only this service.")),
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "The archive."),
    responses(
        (status = 200, description = "What was restored.", body = RestoreResponse),
        (status = 409, description = "Another operation is running, or the archive does not fit this cluster.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn import(
    State(state): State<AppState>,
    _caller: Caller,
    Extension(timer): Extension<RequestTimer>,
    Params(selection): Params<Selection>,
    request: Request,
) -> Result<Json<RestoreResponse>, Problem> {
    timer.set(BACKUP_TIME_MAX);
    let body = request.into_body();
    let bytes = body.size_hint().exact().unwrap_or(0);
    let mut upload = received(body.into_data_stream());
    let (sender, mut receiver) = mpsc::channel(1);
    // The body is read to its end even after a refusal, because clients read the response only then.
    let forward = async move {
        while let Some(chunk) = upload.next().await {
            let _refused = sender.send(chunk).await;
        }
    };
    let chunks = stream::poll_fn(move |context| receiver.poll_recv(context)).boxed();
    let (restored, ()) = tokio::join!(
        state.backups.restore(bytes, chunks, selection.service),
        forward
    );
    Ok(Json(RestoreResponse {
        restored: restored?,
    }))
}

/// Lists the archives in `backup.target`, oldest first.
#[utoipa::path(get, path = "/v1/backups", tag = "backups",
    responses(
        (status = 200, description = "The archives.", body = BackupList),
        (status = 409, description = "The target is unusable.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn list(State(state): State<AppState>, _caller: Caller) -> Result<Json<BackupList>, Problem> {
    let archives = state.backups.list().await?;
    Ok(Json(BackupList { archives }))
}

/// Writes a backup to `backup.target`.
#[utoipa::path(post, path = "/v1/backups", tag = "backups",
    params(
        ("service" = Option<String>, Query, description = "Back up only this service."),
        ("blocks" = Option<bool>, Query, description = "With false, back up only entries and metadata."),
    ),
    responses(
        (status = 200, description = "The new archive.", body = BackupResponse),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
        (status = 409, description = "The target is unusable, or another operation is running.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn create(
    State(state): State<AppState>,
    _caller: Caller,
    Extension(timer): Extension<RequestTimer>,
    Params(Contents { service, blocks }): Params<Contents>,
) -> Result<Json<BackupResponse>, Problem> {
    timer.set(BACKUP_TIME_MAX);
    let (name, contents) = state
        .backups
        .create(service.as_deref(), blocks.unwrap_or(true))
        .await?;
    Ok(Json(BackupResponse { name, contents }))
}

/// Deletes the archives in `backup.target` that `backup.retention` and `backup.keep` do not retain.
#[utoipa::path(post, path = "/v1/backups/prune", tag = "backups",
    responses(
        (status = 200, description = "The deleted archives.", body = BackupList),
        (status = 409, description = "The target is unusable.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn prune(
    State(state): State<AppState>,
    _caller: Caller,
    Extension(timer): Extension<RequestTimer>,
) -> Result<Json<BackupList>, Problem> {
    timer.set(BACKUP_TIME_MAX);
    let archives = state.backups.prune().await?;
    Ok(Json(BackupList { archives }))
}

/// Checks every byte of an archive in `backup.target`.
#[utoipa::path(post, path = "/v1/backups/{name}/verify", tag = "backups",
    params(("name" = String, Path, description = "The archive's name.")),
    responses(
        (status = 200, description = "The archive is intact.", body = BackupResponse),
        (status = 404, description = "There is no such archive.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
        (status = 409, description = "The target is unusable, or another operation is running.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn verify(
    State(state): State<AppState>,
    _caller: Caller,
    Extension(timer): Extension<RequestTimer>,
    Path(name): Path<String>,
) -> Result<Json<BackupResponse>, Problem> {
    timer.set(BACKUP_TIME_MAX);
    let (bytes, chunks) = state.backups.open(&name).await?;
    let contents = state.backups.verify(bytes, chunks).await?;
    Ok(Json(BackupResponse { name, contents }))
}

/// Restores an archive in `backup.target`, replacing the data of its services. Nothing changes unless all of it is intact.
#[utoipa::path(post, path = "/v1/backups/{name}/restore", tag = "backups",
    params(
        ("name" = String, Path, description = "The archive's name."),
        ("service" = Option<String>, Query, description = "Restore only this service."),
    ),
    responses(
        (status = 200, description = "What was restored.", body = RestoreResponse),
        (status = 404, description = "There is no such archive.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
        (status = 409, description = "The target is unusable, another operation is running, or the archive does not fit.", content_type = "application/problem+json",
            body = inline(ProblemBody)),
    ))]
async fn restore(
    State(state): State<AppState>,
    _caller: Caller,
    Extension(timer): Extension<RequestTimer>,
    Path(name): Path<String>,
    Params(selection): Params<Selection>,
) -> Result<Json<RestoreResponse>, Problem> {
    timer.set(BACKUP_TIME_MAX);
    let (bytes, chunks) = state.backups.open(&name).await?;
    let restored = state
        .backups
        .restore(bytes, chunks, selection.service)
        .await?;
    Ok(Json(RestoreResponse { restored }))
}
