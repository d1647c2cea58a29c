//! Admin routes for cluster operations: the slot layout, the jobs that move slots, and joining, draining and removing members.
//!
//! Reads return this node's view. Changes apply to the whole cluster, whichever node receives them, and are validated by the
//! cluster rather than here. A background operation returns a job, which the client polls.

mod body;
mod response;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::transport::RdmaReport;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::{Json, JsonOrDefault};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::body::{DrainBody, JobPath, JoinBody, NodePath, RebalanceBody, ThrottleBody};
use self::response::{JobResponse, JobsResponse, JoinResponse, LayoutResponse};
use crate::state::AppState;

/// Returns the cluster operation routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(status))
        .routes(routes!(nodes))
        .routes(routes!(layout))
        .routes(routes!(jobs))
        .routes(routes!(job))
        .routes(routes!(job_cancel))
        .routes(routes!(job_throttle))
        .routes(routes!(rebalance))
        .routes(routes!(drain))
        .routes(routes!(leave))
        .routes(routes!(forget))
        .routes(routes!(join))
        .routes(routes!(check_rdma))
}

/// The timeout for gathering the members' reports.
const REPORTS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The timeout for checking the RDMA links, which is below that of an admin request.
const RDMA_CHECK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(9);

/// The reports of all cluster members.
#[derive(serde::Serialize)]
struct NodesResponse {
    nodes: Vec<ultrakv_cluster::NodeReportResult>,
}

/// The cluster as this node sees it, and the holders of every slot.
#[derive(serde::Serialize)]
struct Detail {
    #[serde(flatten)]
    status: ultrakv_cluster::ClusterStatus,
    slots: ultrakv_cluster::SlotMap,
}

/// The cluster as this node sees it: members, quorum, slots, services.
#[utoipa::path(get, path = "/v1/cluster/status", tag = "cluster",
    responses((status = 200, description = "Members, quorum, slots and services.", body = Object)))]
async fn status(State(state): State<AppState>, _caller: Caller) -> Result<Response, Problem> {
    let build = |cluster: &ClusterHandle| {
        JsonResponse(Detail {
            status: cluster.admin().status(),
            slots: cluster.admin().slots(),
        })
    };
    respond_blocking(state, build).await
}

/// Builds and serializes a response that covers every slot, on a blocking thread. If adjacent slots have different holders it is
/// megabytes long, and block requests on this listener must not wait for it.
async fn respond_blocking<A: IntoResponse>(
    state: AppState,
    build: impl FnOnce(&ClusterHandle) -> A + Send + 'static,
) -> Result<Response, Problem> {
    let task = tokio::task::spawn_blocking(move || build(&state.cluster).into_response());
    task.await.map_err(|_panicked| Problem::internal("panic"))
}

/// Returns a current report from every member, this node first, or the reason why a member gave none.
#[utoipa::path(get, path = "/v1/cluster/nodes", tag = "cluster",
    responses((status = 200, description = "A report for each member.", body = Object)))]
async fn nodes(State(state): State<AppState>, _caller: Caller) -> JsonResponse<NodesResponse> {
    let deadline = state.cluster.clock().deadline(REPORTS_TIMEOUT);
    JsonResponse(NodesResponse {
        nodes: state.cluster.admin().reports(deadline).await,
    })
}

/// Tests this node's RDMA links to at most 16 other members, and measures those to one of them beside TCP.
#[utoipa::path(post, path = "/v1/cluster/rdma/check", tag = "cluster",
    responses((status = 200, description = "The devices and the links, or the `problem` that prevents RDMA.", body = Object)))]
async fn check_rdma(State(state): State<AppState>, _caller: Caller) -> JsonResponse<RdmaReport> {
    let checked =
        tokio::time::timeout(RDMA_CHECK_TIMEOUT, state.cluster.admin().check_rdma()).await;
    let checked = checked.unwrap_or_else(|_| {
        let mut report = state.cluster.admin().rdma()?;
        let late = "the check did not end in time; these are the last known outcomes";
        report.problem = report.problem.or(Some(late.to_owned()));
        Some(report)
    });
    JsonResponse(checked.unwrap_or_else(|| RdmaReport {
        problem: Some("this node is not a cluster member with cluster.rdma".to_owned()),
        ..RdmaReport::default()
    }))
}

/// Returns the current and the planned assignment of slots.
#[utoipa::path(get, path = "/v1/cluster/layout", tag = "cluster",
    responses((status = 200, description = "Each member's share of the slots.", body = LayoutResponse)))]
async fn layout(State(state): State<AppState>, _caller: Caller) -> Result<Response, Problem> {
    let build =
        |cluster: &ClusterHandle| JsonResponse(LayoutResponse::from(cluster.admin().layout()));
    respond_blocking(state, build).await
}

/// Lists the recent jobs, newest first.
#[utoipa::path(get, path = "/v1/cluster/jobs", tag = "cluster",
    responses((status = 200, description = "Running and finished jobs.", body = JobsResponse)))]
async fn jobs(State(state): State<AppState>, _caller: Caller) -> JsonResponse<JobsResponse> {
    JsonResponse(state.cluster.admin().jobs().into())
}

/// One job.
#[utoipa::path(get, path = "/v1/cluster/jobs/{id}", tag = "cluster",
    params(("id" = String, Path, description = "The job's id, 32 hexadecimal digits.")),
    responses(
        (status = 200, description = "The job's current state.", body = JobResponse),
        (status = 404, description = "The job is unknown.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn job(
    State(state): State<AppState>,
    _caller: Caller,
    JobPath(id): JobPath,
) -> Result<JsonResponse<JobResponse>, Problem> {
    Ok(JsonResponse(state.cluster.admin().job(id)?.into()))
}

/// Cancels a job. A rebalance stops where it is; a join or a drain is rolled back.
#[utoipa::path(post, path = "/v1/cluster/jobs/{id}/cancel", tag = "cluster",
    params(("id" = String, Path, description = "The job's id, 32 hexadecimal digits.")),
    responses(
        (status = 200, description = "The job, which is ending or has ended.", body = JobResponse),
        (status = 404, description = "The job is unknown.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The job has already ended.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn job_cancel(
    State(state): State<AppState>,
    _caller: Caller,
    JobPath(id): JobPath,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<JobResponse>, Problem> {
    let job = state.cluster.admin().job_cancel(id, deadline).await?;
    tracing::info!(job = %id, "a job was cancelled");
    Ok(JsonResponse(job.into()))
}

/// Changes a job's transfer rate limit.
#[utoipa::path(post, path = "/v1/cluster/jobs/{id}/throttle", tag = "cluster",
    params(("id" = String, Path, description = "The job's id, 32 hexadecimal digits.")),
    request_body = ThrottleBody,
    responses(
        (status = 200, description = "The job with its new throttle.", body = JobResponse),
        (status = 404, description = "The job is unknown.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The job has already ended.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn job_throttle(
    State(state): State<AppState>,
    _caller: Caller,
    JobPath(id): JobPath,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<ThrottleBody>,
) -> Result<JsonResponse<JobResponse>, Problem> {
    let throttle = body.throttle();
    let job = state
        .cluster
        .admin()
        .job_throttle(id, throttle, deadline)
        .await?;
    tracing::info!(job = %id, throttle, "a job was throttled");
    Ok(JsonResponse(job.into()))
}

/// Starts redistributing the slots in proportion to the members' capacities.
#[utoipa::path(post, path = "/v1/cluster/rebalance", tag = "cluster",
    request_body = Option<RebalanceBody>,
    responses(
        (status = 202, description = "The rebalance job.", body = JobResponse),
        (status = 409, description = "A rebalance is not possible now; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn rebalance(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    JsonOrDefault(body): JsonOrDefault<RebalanceBody>,
) -> Result<(StatusCode, JsonResponse<JobResponse>), Problem> {
    let job = state
        .cluster
        .admin()
        .rebalance(body.throttle(), deadline)
        .await?;
    tracing::info!(job = %job.id, "a rebalance was requested");
    Ok((StatusCode::ACCEPTED, JsonResponse(job.into())))
}

/// Starts moving a member's slots to the others. With `leave`, the member then leaves the cluster.
#[utoipa::path(post, path = "/v1/nodes/{id}/drain", tag = "cluster",
    params(("id" = String, Path, description = "The member's id, 32 hexadecimal digits.")),
    request_body = Option<DrainBody>,
    responses(
        (status = 202, description = "The drain job.", body = JobResponse),
        (status = 404, description = "There is no such member.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "A drain is not possible now; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn drain(
    State(state): State<AppState>,
    _caller: Caller,
    NodePath(node): NodePath,
    ResponseDeadline(deadline): ResponseDeadline,
    JsonOrDefault(body): JsonOrDefault<DrainBody>,
) -> Result<(StatusCode, JsonResponse<JobResponse>), Problem> {
    let leave = body.leave;
    let throttle = body.throttle();
    let job = state
        .cluster
        .admin()
        .drain(node, leave, throttle, deadline)
        .await?;
    tracing::info!(%node, leave, job = %job.id, "a drain was requested");
    Ok((StatusCode::ACCEPTED, JsonResponse(job.into())))
}

/// Removes a drained member from the cluster.
#[utoipa::path(post, path = "/v1/nodes/{id}/leave", tag = "cluster",
    params(("id" = String, Path, description = "The member's id, 32 hexadecimal digits.")),
    responses(
        (status = 200, description = "The layout without the member.", body = LayoutResponse),
        (status = 404, description = "There is no such member.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The member is not drained, or is the last one.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn leave(
    State(state): State<AppState>,
    _caller: Caller,
    NodePath(node): NodePath,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<LayoutResponse>, Problem> {
    let layout = state.cluster.admin().leave(node, deadline).await?;
    tracing::info!(%node, "a member left");
    Ok(JsonResponse(layout.into()))
}

/// Removes a member that is permanently down. Data that only this member held is lost.
#[utoipa::path(post, path = "/v1/nodes/{id}/forget", tag = "cluster",
    params(("id" = String, Path, description = "The member's id, 32 hexadecimal digits.")),
    responses(
        (status = 200, description = "The layout without the member.", body = LayoutResponse),
        (status = 404, description = "There is no such member.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The member is not down.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn forget(
    State(state): State<AppState>,
    _caller: Caller,
    NodePath(node): NodePath,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<LayoutResponse>, Problem> {
    let layout = state.cluster.admin().remove_dead(node, deadline).await?;
    tracing::warn!(code = "member_forgotten", %node, "a member was forgotten");
    Ok(JsonResponse(layout.into()))
}

/// Joins this node to the cluster of the given members.
#[utoipa::path(post, path = "/v1/node/join", tag = "cluster",
    request_body = JoinBody,
    responses(
        (status = 200, description = "The node is a member; `job` moves slots to it.", body = JoinResponse),
        (status = 409, description = "The node cannot join; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn join(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<JoinBody>,
) -> Result<JsonResponse<JoinResponse>, Problem> {
    let joined = state.cluster.admin().join(&body.seeds()?, deadline).await?;
    tracing::info!(cluster = joined.cluster, "this node joined");
    Ok(JsonResponse(joined.into()))
}
