//! Batch reads and writes of blocks. Each block has its own result, and partial success is normal.

use std::collections::BTreeSet;

use axum::body::Body as AnswerBody;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use ultrakv_base::to_usize;
use ultrakv_cluster::block::ReadRequest;
use ultrakv_gateway_core::extract::{Json, Params, Streamed};
use ultrakv_gateway_core::limits::{ResponseDeadline, discard};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::frame::{self, FRAMES, FrameError, Head, OFFERED_HEAD_BYTES, found_head, missing};
use super::offer::{AckOption, Offer, PinOption, PutOutcome, PutResponse, length_max, too_large};
use super::pieces::{Pieces, checked};
use super::{BATCH_BLOCKS_MAX, KeysBody, addresses, check_batch, name};
use crate::KvState;
use crate::name::Scope;

/// Bodies up to this length have all their frames checked before a block is stored. Longer ones are streamed.
const CHECKED_FIRST_BYTES_MAX: u64 = 4 << 20;

/// The storage options for the blocks of a batch.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PutBatchParams {
    /// When a block counts as stored.
    ack: Option<AckOption>,
    /// The pin level of all blocks.
    pin: Option<PinOption>,
    /// The TTL of all blocks, in milliseconds.
    ttl_ms: Option<u64>,
}

/// The result for one block.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PutResult {
    /// Whether the block can be read now.
    stored: bool,
    /// The outcome of storing the block, unless the block was refused.
    outcome: Option<PutOutcome>,
    /// The error code, if the block was refused.
    #[schema(example = "no_room")]
    code: Option<String>,
    /// The error message, if the block was refused.
    detail: Option<String>,
}

/// The results for all blocks, in order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PutBlocksAnswer)]
pub(super) struct PutBlocksResponse {
    /// How many of the blocks can be read now.
    stored: usize,
    /// One result for each frame.
    results: Vec<PutResult>,
}

/// Reads blocks by name, as frames in the order of the keys.
///
/// Each frame is `status u8 (1 found, 0 missing) · 0 u8 · 0 u16 · tokens u32 · length u64 · checksum u64 · payload`, numbers
/// little-endian, the checksum XXH3-64 of the payload.
#[utoipa::path(
    post,
    path = "/v1/kv/get",
    tag = "blocks",
    params(("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service.")),
    request_body = KeysBody,
    responses((status = 200, description = "One frame for each key.", content_type = "application/vnd.ultrakv.blocks",
        body = Vec<u8>)),
)]
pub(super) async fn get_blocks(
    State(state): State<KvState>,
    Scope(domain): Scope,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<KeysBody>,
) -> Result<Response, Problem> {
    check_batch(&body.keys)?;
    check_distinct(&body.keys)?;
    let addresses = addresses(&domain, &body.keys);
    let read = ReadRequest::named(&domain, &addresses, deadline);
    let found = state.cluster.blocks().read(read).all().await?;
    let mut pieces = Pieces::default();
    for (address, block) in addresses.iter().zip(found) {
        let Some((block, checksum)) = checked(&address.key, block).await else {
            pieces.push(missing());
            continue;
        };
        pieces.push(found_head(
            block.header.tokens,
            block.header.payload_bytes,
            checksum,
        ));
        block
            .extents
            .into_iter()
            .for_each(|extent| pieces.push(extent));
    }
    let mut response = Response::new(AnswerBody::new(pieces));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(FRAMES));
    Ok(response)
}

/// Refuses duplicate keys. Otherwise a short request could demand a thousand times the bytes that the cache holds.
fn check_distinct(keys: &[String]) -> Result<(), Problem> {
    let mut seen = BTreeSet::new();
    match keys.iter().position(|key| !seen.insert(key)) {
        None => Ok(()),
        Some(index) => {
            let detail = format!("keys[{index}] is a duplicate in this batch");
            Err(Problem::bad_request("batch_repeats", detail).param("keys"))
        }
    }
}

/// Stores blocks that are sent as frames.
///
/// Each frame is `flags u16 · name u16 · parent u16 · 0 u16 · tokens u32 · depth u32 · length u64 · checksum u64 · name · parent ·
/// payload`, numbers little-endian; flag 1 marks a checksum (XXH3-64 of the payload) to verify, flag 2 a parent.
/// `depth` is the number of blocks before this one in its chain, or 0 if unknown.
/// Blocks are stored in order, so a parent may come in the same body. A body above 4 MiB is stored as it arrives: the blocks
/// before a malformed frame remain stored.
#[utoipa::path(
    post,
    path = "/v1/kv/put",
    tag = "blocks",
    params(
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
        ("ack" = inline(Option<AckOption>), Query, description = "When a block counts as stored: `one` (default) once one node has it, `all` once every copy was attempted, \
            `committed` once its location is committed to the cluster's directory."),
        ("pin" = inline(Option<PinOption>), Query, description = "`soft`: the blocks are among the last to be evicted."),
        ("ttl_ms" = Option<u64>, Query, description = "TTL of all the blocks."),
    ),
    request_body(content = Vec<u8>, content_type = "application/vnd.ultrakv.blocks", description = "At most 1 024 frames."),
    responses((status = 200, description = "One result for each frame.", body = PutBlocksResponse)),
)]
pub(super) async fn put_blocks(
    State(state): State<KvState>,
    Scope(domain): Scope,
    ResponseDeadline(deadline): ResponseDeadline,
    Params(params): Params<PutBatchParams>,
    request: Request,
) -> Result<axum::Json<PutBlocksResponse>, Problem> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    if content_type.map(HeaderValue::as_bytes) != Some(FRAMES.as_bytes()) {
        discard(request.into_body());
        let detail = "this route requires a body of frames";
        return Err(
            Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not_frames", detail)
                .hint(format!("send the header content-type: {FRAMES}")),
        );
    }
    let mut body = Streamed::open(request, CHECKED_FIRST_BYTES_MAX).await?;
    if let Some(whole) = body.whole() {
        frame::check(whole, BATCH_BLOCKS_MAX).map_err(invalid)?;
    }
    let mut results = Vec::new();
    while body.left_bytes() > 0 {
        let left_bytes = body.left_bytes();
        let head_bytes = OFFERED_HEAD_BYTES.min(to_usize(left_bytes));
        let head = body.read(head_bytes).await?;
        let head =
            Head::parse(&head, left_bytes, results.len(), BATCH_BLOCKS_MAX).map_err(invalid)?;
        if head.length > length_max(&state).max(state.settings.limits.body_bytes_max) {
            // Not worth reading to its end for the sake of the frames behind it.
            return Err(too_large("body_too_large", head.length, length_max(&state)));
        }
        let name = body.read(head.name_bytes).await?;
        let parent = body.read(head.parent_bytes.unwrap_or(0)).await?;
        let offer = Offer {
            name: &name,
            parent: head.parent_bytes.map(|_| parent.as_slice()),
            depth: head.depth,
            tokens: head.tokens,
            checksum: head.checksum,
            length: head.length,
            pin: params.pin.unwrap_or_default(),
            ttl_ms: params.ttl_ms,
            ack: params.ack.unwrap_or_default(),
        };
        let outcome = async {
            name::check(offer.name, "name")?;
            offer
                .parent
                .map_or(Ok(()), |parent| name::check(parent, "parent"))?;
            offer.store(&state, &domain, &mut body, deadline).await
        };
        results.push(PutResult::from(outcome.await.map(PutResponse::from)));
        body.skip_to(left_bytes - head.frame_bytes).await?;
    }
    let stored = results.iter().filter(|result| result.stored).count();
    Ok(axum::Json(PutBlocksResponse { stored, results }))
}

fn invalid(error: FrameError) -> Problem {
    Problem::bad_request("frames_invalid", error.to_string())
}

impl From<Result<PutResponse, Problem>> for PutResult {
    fn from(outcome: Result<PutResponse, Problem>) -> Self {
        match outcome {
            Ok(response) => Self {
                stored: response.stored,
                outcome: Some(response.outcome),
                code: None,
                detail: None,
            },
            Err(problem) => Self {
                stored: false,
                outcome: None,
                code: Some(problem.code().to_owned()),
                detail: Some(problem.detail().to_owned()),
            },
        }
    }
}
