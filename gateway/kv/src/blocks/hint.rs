//! What clients say of blocks that are cached: when they will use them again.
//!
//! Hints cost a word to each holder and promise nothing.

use axum::extract::State;
use serde::{Deserialize, Serialize};
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::{AnswerBy, NEXT_USE_MS_MAX};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::{addresses, check_batch};
use crate::KvState;
use crate::name::Scope;

/// What is said of some blocks.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct HintsBody {
    /// Names of blocks in the order of their chain, 1 to 1 024.
    #[schema(min_items = 1, max_items = 1024, example = json!(["layer-0/block-7", "layer-0/block-8"]))]
    keys: Vec<String>,
    /// They will be used again in about so many milliseconds.
    #[schema(minimum = 1, maximum = 600_000, example = 5000)]
    next_use_ms: u32,
}

/// What became of it.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct HintsAnswer {
    /// Whether every node that may have the blocks has heard of it.
    heard: bool,
}

/// Says when blocks will be used again.
///
/// Of a chain the last block that is cached is remembered as expected, and what leads to it stays with it. Policies that only look back
/// leave hints aside. A use makes a hint come true; one that does not lapses a little after its time.
#[utoipa::path(
    post,
    path = "/v1/kv/hints",
    tag = "blocks",
    params(("x-ultrakv-salt" = Option<String>, Header, description = "Separates names inside the service.")),
    request_body = HintsBody,
    responses((status = 200, description = "It was heard.", body = HintsAnswer)),
)]
pub(super) async fn hints(
    State(state): State<KvState>,
    Scope(domain): Scope,
    AnswerBy(deadline): AnswerBy,
    Json(body): Json<HintsBody>,
) -> Result<axum::Json<HintsAnswer>, Problem> {
    check_batch(&body.keys)?;
    let ms = next_use(Some(body.next_use_ms))?.unwrap_or_default();
    let addresses = addresses(&domain, &body.keys);
    let told = state
        .cluster
        .expect(&domain, &addresses, ms, deadline)
        .await;
    // A hint is no reason to fail: who did not hear it goes on as before.
    Ok(axum::Json(HintsAnswer {
        heard: told.is_ok(),
    }))
}

/// A time for the next use, as policies may weigh it.
pub(crate) fn next_use(ms: Option<u32>) -> Result<Option<u64>, Problem> {
    match ms {
        Some(ms) if ms == 0 || ms > NEXT_USE_MS_MAX => {
            let told = format!("a next use lies 1 to {NEXT_USE_MS_MAX} ms ahead");
            Err(Problem::bad_request("next_use_invalid", told)
                .hint("say nothing of uses that are further off")
                .param("next_use_ms"))
        }
        ms => Ok(ms.map(u64::from)),
    }
}
