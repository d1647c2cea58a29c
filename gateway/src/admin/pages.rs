//! How blocks lie in the pages of this node, for operators: what they fill, what is in pieces, what sequences share.
//!
//! Looks only. Nothing here decides whether that is good.

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use ultrakv_actors::ShardReport;
use ultrakv_cache::Paging;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::limits::AnswerBy;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// The routes of this family.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(pages))
}

/// How blocks lie in the pages of a node.
#[derive(Debug, Serialize, ToSchema)]
struct PagesAnswer {
    /// Bytes of a page.
    page_bytes: u32,
    /// Each shard.
    shards: Vec<ShardPagesAnswer>,
}

/// How blocks lie in the pages of a shard.
#[derive(Debug, Serialize, ToSchema)]
struct ShardPagesAnswer {
    /// Which shard.
    shard: usize,
    /// Pages that blocks and writers hold.
    used_pages: u64,
    /// Bytes of payloads over the bytes of the pages that blocks hold; the rest is what their last pages have left. Null without blocks.
    #[schema(example = 0.97)]
    occupancy: Option<f64>,
    /// Blocks.
    blocks: u64,
    /// Those of them that lie in several pieces: readers copy them together, until they are put into one.
    scattered_blocks: u64,
    /// Pages of arenas that nobody holds. They take no memory beyond the budget.
    free_pages: u64,
    /// The part of them that is not in the longest piece: 0 when all are together, near 1 when they are scattered. Null without any.
    #[schema(example = 0.1)]
    fragmentation: Option<f64>,
    /// Sequences that were looked at: blocks that no other follows here, each with those that lead to it.
    sequences: u64,
    /// Blocks that these sequences use, each counted once a sequence, over the blocks that they are. 1 when nothing is shared; null
    /// without sequences.
    #[schema(example = 3.2)]
    sharing: Option<f64>,
}

/// How blocks lie in the pages of every shard of this node, and what sequences share.
///
/// Runs of a chain lie in different shards, so `sharing` is that of runs; of many sequences a part is looked at, evenly taken.
#[utoipa::path(get, path = "/v1/pages", tag = "policy",
    responses((status = 200, description = "A report of each shard.", body = PagesAnswer)))]
async fn pages(
    State(state): State<AppState>,
    _caller: Caller,
    AnswerBy(deadline): AnswerBy,
) -> Result<Json<PagesAnswer>, Problem> {
    let reports = state.cluster.stats(deadline).await?;
    let pagings = state.cluster.pagings(deadline).await?;
    let page_bytes = pagings.first().map_or(0, |paging| paging.page_bytes);
    let shards = reports.iter().zip(&pagings);
    Ok(Json(PagesAnswer {
        page_bytes,
        shards: shards
            .map(|(report, paging)| ShardPagesAnswer::new(report, paging))
            .collect(),
    }))
}

impl ShardPagesAnswer {
    fn new(report: &ShardReport, paging: &Paging) -> Self {
        let block_bytes = report.usage.bytes - report.usage.entry_bytes;
        let together = ratio(u64::from(paging.longest_free_pages), paging.free_pages);
        Self {
            shard: report.shard,
            used_pages: paging.used_pages,
            occupancy: ratio(report.payload_bytes, block_bytes),
            blocks: report.blocks_visible,
            scattered_blocks: report.scattered,
            free_pages: paging.free_pages,
            fragmentation: together.map(|together| 1.0 - together),
            sequences: paging.sequences,
            sharing: ratio(paging.used_blocks, paging.distinct_blocks),
        }
    }
}

/// A part of a whole; none of nothing.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "a ratio for people"
)]
fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}
