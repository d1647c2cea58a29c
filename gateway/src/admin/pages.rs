//! The read-only admin route for this node's page usage: occupancy, fragmentation and block sharing.

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use ultrakv_actors::ShardReport;
use ultrakv_cache::Paging;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// Returns the page usage route.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(pages))
}

/// The page usage of a node.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PagesAnswer)]
struct PagesResponse {
    /// The page size in bytes.
    page_bytes: u32,
    /// Each shard's page usage.
    shards: Vec<ShardPagesResponse>,
}

/// The page usage of a shard.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ShardPagesAnswer)]
struct ShardPagesResponse {
    /// The shard's index.
    shard: usize,
    /// Pages that blocks and writers hold.
    used_pages: u64,
    /// Payload bytes divided by the bytes of the blocks' pages; the remainder is unused space in their last pages. Null without
    /// blocks.
    #[schema(example = 0.97)]
    occupancy: Option<f64>,
    /// The number of blocks.
    blocks: u64,
    /// Blocks whose pages are not contiguous. Reads copy them until they are compacted.
    scattered_blocks: u64,
    /// Unused arena pages. They take no memory beyond the budget.
    free_pages: u64,
    /// The fraction of free pages outside the longest free range: 0 if contiguous, near 1 if scattered. Null without free pages.
    #[schema(example = 0.1)]
    fragmentation: Option<f64>,
    /// Sequences examined. A sequence is a block without children in this shard, together with its ancestors.
    sequences: u64,
    /// The total length of these sequences divided by their distinct blocks: 1 if nothing is shared, null without sequences.
    #[schema(example = 3.2)]
    sharing: Option<f64>,
}

/// Returns the page usage and block sharing of every shard of this node.
///
/// A chain's runs are in different shards, so `sharing` is measured over runs. If there are many sequences, an evenly spaced
/// sample is examined.
#[utoipa::path(get, path = "/v1/pages", tag = "policy",
    responses((status = 200, description = "A report for each shard.", body = PagesResponse)))]
async fn pages(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<Json<PagesResponse>, Problem> {
    let reports = state.cluster.cache().stats(deadline).await?;
    let pagings = state.cluster.cache().pagings(deadline).await?;
    let page_bytes = pagings.first().map_or(0, |paging| paging.page_bytes);
    let shards = reports.iter().zip(&pagings);
    Ok(Json(PagesResponse {
        page_bytes,
        shards: shards
            .map(|(report, paging)| ShardPagesResponse::new(report, paging))
            .collect(),
    }))
}

impl ShardPagesResponse {
    fn new(report: &ShardReport, paging: &Paging) -> Self {
        let block_bytes = report.usage.bytes - report.usage.entry_bytes;
        let contiguous = ratio(u64::from(paging.longest_free_pages), paging.free_pages);
        Self {
            shard: report.shard,
            used_pages: paging.used_pages,
            occupancy: ratio(report.payload_bytes, block_bytes),
            blocks: report.blocks_visible,
            scattered_blocks: report.scattered,
            free_pages: paging.free_pages,
            fragmentation: contiguous.map(|contiguous| 1.0 - contiguous),
            sequences: paging.sequences,
            sharing: ratio(paging.used_blocks, paging.distinct_blocks),
        }
    }
}

/// Returns `part / whole`, or `None` if `whole` is zero.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "a ratio for people"
)]
fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}
