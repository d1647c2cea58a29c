//! Next-use hints: a client announces when it will use cached blocks again.
//!
//! A hint costs one message to each holder and guarantees nothing.

use axum::extract::State;
use serde::{Deserialize, Serialize};
use ultrakv_cluster::block::Hint;
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::{NEXT_USE_MS_MAX, ResponseDeadline};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::{addresses, check_batch};
use crate::KvState;
use crate::name::Scope;

/// A hint for a chain of blocks.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct HintsBody {
    /// Names of blocks in the order of their chain, 1 to 1 024.
    #[schema(min_items = 1, max_items = 1024, example = json!(["layer-0/block-7", "layer-0/block-8"]))]
    keys: Vec<String>,
    /// The blocks will be used again in about this many milliseconds.
    #[schema(minimum = 1, maximum = 600_000, example = 5000)]
    next_use_ms: u32,
}

/// The result of a hint.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = HintsAnswer)]
pub(super) struct HintsResponse {
    /// Whether every node that may hold the blocks received the hint.
    heard: bool,
}

/// Hints when blocks will be used again.
///
/// The hint is attached to the last cached block of the chain, which also keeps the blocks before it. Policies that use only past
/// accesses ignore hints. A hint ends when the block is used, or expires shortly after the predicted time.
#[utoipa::path(
    post,
    path = "/v1/kv/hints",
    tag = "blocks",
    params(("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service.")),
    request_body = HintsBody,
    responses((status = 200, description = "The hint was received.", body = HintsResponse)),
)]
pub(super) async fn hints(
    State(state): State<KvState>,
    Scope(domain): Scope,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<HintsBody>,
) -> Result<axum::Json<HintsResponse>, Problem> {
    check_batch(&body.keys)?;
    let ms = next_use(Some(body.next_use_ms))?.unwrap_or_default();
    let addresses = addresses(&domain, &body.keys);
    let delivered = state
        .cluster
        .blocks()
        .hint(&domain, &addresses, Hint::NextUse(ms), deadline)
        .await;
    // An undelivered hint does not fail the request: the node that missed it evicts as before.
    Ok(axum::Json(HintsResponse {
        heard: delivered.is_ok(),
    }))
}

/// Validates a next-use time against the range that eviction policies accept.
pub(crate) fn next_use(ms: Option<u32>) -> Result<Option<u64>, Problem> {
    match ms {
        Some(ms) if ms == 0 || ms > NEXT_USE_MS_MAX => {
            let detail = format!("the next use must be 1 to {NEXT_USE_MS_MAX} ms ahead");
            Err(Problem::bad_request("next_use_invalid", detail).param("next_use_ms"))
        }
        ms => Ok(ms.map(u64::from)),
    }
}
