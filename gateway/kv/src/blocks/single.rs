//! Routes for single blocks as octet streams: read (whole or a range), store and delete.

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use ultrakv_actors::BlockLease;
use ultrakv_base::to_usize;
use ultrakv_cluster::block::{Hint, ReadRequest};
use ultrakv_gateway_core::extract::{Params, Streamed};
use ultrakv_gateway_core::limits::{ResponseDeadline, discard};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::hint::next_use;
use super::offer::{AckOption, Offer, PinOption, PutOutcome, PutResponse, length_max, too_large};
use super::pieces::{Pieces, checked};
use super::range::{self, RequestedRange};
use crate::KvState;
use crate::name::{self, Target};

/// The header with the XXH3-64 of a block's payload, as 16 hexadecimal digits.
const CHECKSUM: HeaderName = HeaderName::from_static("x-ultrakv-checksum");

/// The header with the number of tokens that a block covers.
const TOKENS: HeaderName = HeaderName::from_static("x-ultrakv-tokens");

/// The query parameters for storing a block.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PutParams {
    /// Tokens the block covers, counted against the token budget; the node's block size when absent.
    tokens: Option<u32>,
    /// The name of the block before the stored block in its chain, so that chains are evicted from their ends.
    parent: Option<String>,
    /// The number of blocks before the stored block in its chain: deeper ones cost more to compute again.
    depth: Option<u32>,
    /// The block's pin level; `soft` puts it among the last to be evicted.
    pin: Option<PinOption>,
    /// The block is dropped after this time.
    ttl_ms: Option<u64>,
    /// The block will be used again in about this many milliseconds.
    next_use_ms: Option<u32>,
    /// When the write is acknowledged.
    ack: Option<AckOption>,
}

/// The result of deleting a block.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = DeleteAnswer)]
pub(super) struct DeleteResponse {
    /// Whether the block existed.
    removed: bool,
}

/// Reads a block.
///
/// The `range` header can request one byte range; the checksum always covers the whole block.
#[utoipa::path(
    get,
    path = "/v1/kv/blocks/{key}",
    tag = "blocks",
    params(
        ("key" = String, Path, description = "The block's name: 1 to 512 bytes of UTF-8, percent-encoded."),
        ("range" = Option<String>, Header, description = "One range of bytes."),
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
    ),
    responses(
        (status = 200, description = "The whole block.", content_type = "application/octet-stream", body = Vec<u8>,
            headers(
                ("x-ultrakv-tokens" = u32, description = "Tokens the block covers."),
                ("x-ultrakv-checksum" = String, description = "XXH3-64 of the whole block, 16 hexadecimal digits."),
            )),
        (status = 206, description = "The requested range.", content_type = "application/octet-stream", body = Vec<u8>),
        (status = 404, description = "No such block: a miss.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 416, description = "The range is outside the block.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ),
)]
pub(super) async fn get_block(
    State(state): State<KvState>,
    target: Target,
    ResponseDeadline(deadline): ResponseDeadline,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let Target {
        domain, address, ..
    } = target;
    let read = ReadRequest::named(&domain, &[address], deadline);
    let mut found = state.cluster.blocks().read(read).all().await?;
    let block = checked(&address.key, found.pop().flatten()).await;
    let (block, checksum) = block.ok_or_else(block_missing)?;
    let range = headers
        .get(header::RANGE)
        .and_then(|value| value.to_str().ok());
    block_response(&block, checksum, range)
}

fn block_response(
    block: &BlockLease,
    checksum: u64,
    range: Option<&str>,
) -> Result<Response, Problem> {
    let length = to_usize(block.header.payload_bytes);
    let (status, part, content_range) = match range::resolve(range, length) {
        RequestedRange::Whole => (StatusCode::OK, 0..length, None),
        RequestedRange::Part(part) => {
            let detail = format!(
                "bytes {}-{}/{length}",
                part.start,
                part.end.saturating_sub(1)
            );
            (StatusCode::PARTIAL_CONTENT, part, Some(detail))
        }
        RequestedRange::Unsatisfiable => {
            let detail = format!("the block has {length} bytes");
            let size = HeaderValue::from_str(&format!("bytes */{length}"));
            return Err(Problem::new(
                StatusCode::RANGE_NOT_SATISFIABLE,
                "range_unsatisfiable",
                detail,
            )
            .header(
                header::CONTENT_RANGE,
                size.unwrap_or(HeaderValue::from_static("bytes */*")),
            ));
        }
    };
    let mut pieces = Pieces::default();
    let mut position = 0;
    for extent in &block.extents {
        let within = |at: usize| at.saturating_sub(position).min(extent.len());
        let piece = extent.slice(within(part.start)..within(part.end));
        if !piece.is_empty() {
            pieces.push(piece);
        }
        position += extent.len();
    }
    let checksum = format!("{checksum:016x}");
    let mut response = (status, Body::new(pieces)).into_response();
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(TOKENS, HeaderValue::from(block.header.tokens));
    for (name, value) in [
        (CHECKSUM, Some(checksum)),
        (header::CONTENT_RANGE, content_range),
    ] {
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(&value).ok()) {
            headers.insert(name, value);
        }
    }
    Ok(response)
}

/// Stores a block under a name.
///
/// The first write of a name wins: storing it again changes nothing and returns `known`.
#[utoipa::path(
    put,
    path = "/v1/kv/blocks/{key}",
    tag = "blocks",
    params(
        ("key" = String, Path, description = "The block's name: 1 to 512 bytes of UTF-8, percent-encoded."),
        ("x-ultrakv-checksum" = Option<String>, Header,
            description = "XXH3-64 of the body, 16 hexadecimal digits; verified when sent."),
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
        ("tokens" = Option<u32>, Query, maximum = 1_048_576,
            description = "Tokens the block covers, counted against the token budget; the node's block size when absent."),
        ("parent" = Option<String>, Query,
            description = "The name of the previous block in the chain, so that chains are evicted from their ends."),
        ("depth" = Option<u32>, Query,
            description = "Number of blocks before this one in its chain; deeper blocks cost more to recompute. Default: 0."),
        ("pin" = inline(Option<PinOption>), Query, description = "`soft`: among the last to be evicted."),
        ("ttl_ms" = Option<u64>, Query, description = "TTL of the block."),
        ("next_use_ms" = Option<u32>, Query, minimum = 1, maximum = 600_000,
            description = "Eviction hint: the block will be used again in about this many milliseconds."),
        ("ack" = inline(Option<AckOption>), Query, description = "When to respond: `one` (default) once one node has the block, `all` once every copy was attempted, `committed` \
            once its location is committed to the cluster's directory, so that every node finds it."),
    ),
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "The block's bytes, at least one."),
    responses(
        (status = 201, description = "Stored by this request.", body = PutResponse),
        (status = 200, description = "Not stored by this request; `outcome` says why.", body = PutResponse),
        (status = 409, description = "The upload took so long that its memory reservation expired.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 507, description = "The cache is full: all other blocks are leased or pinned.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ),
)]
pub(super) async fn put_block(
    State(state): State<KvState>,
    target: Target,
    ResponseDeadline(deadline): ResponseDeadline,
    Params(params): Params<PutParams>,
    request: Request,
) -> Result<Response, Problem> {
    let length = request.body().size_hint().lower();
    let length_max = length_max(&state);
    if length > length_max.max(state.settings.limits.body_bytes_max) {
        discard(request.into_body());
        let problem = too_large("body_too_large", length, length_max);
        return Err(problem.header(header::CONNECTION, HeaderValue::from_static("close")));
    }
    let checksum = request.headers().get(CHECKSUM).map(parse_checksum);
    let mut body = Streamed::open(request, 0).await?;
    let checksum = checksum.transpose()?;
    if let Some(parent) = &params.parent {
        name::check(parent.as_bytes(), "parent")?;
    }
    let offer = Offer {
        name: target.name.as_bytes(),
        parent: params.parent.as_deref().map(str::as_bytes),
        depth: params.depth.unwrap_or(0),
        tokens: params.tokens.unwrap_or(state.settings.cache.block_tokens),
        checksum,
        length: body.left_bytes(),
        pin: params.pin.unwrap_or_default(),
        ttl_ms: params.ttl_ms,
        ack: params.ack.unwrap_or_default(),
    };
    let next_use_ms = next_use(params.next_use_ms)?;
    let stored = offer
        .store(&state, &target.domain, &mut body, deadline)
        .await?;
    let response = PutResponse::from(stored);
    if response.stored
        && let Some(ms) = next_use_ms
    {
        let cluster = &state.cluster;
        let domain = &target.domain;
        // The block is stored even if the hint is not delivered.
        let _best_effort = cluster
            .blocks()
            .hint(domain, &[target.address], Hint::NextUse(ms), deadline)
            .await;
    }
    let status = match response.outcome {
        PutOutcome::Stored => StatusCode::CREATED,
        PutOutcome::Known | PutOutcome::NotAdmitted => StatusCode::OK,
    };
    Ok((status, axum::Json(response)).into_response())
}

/// Deletes a block. Readers that hold a lease on it can finish reading.
#[utoipa::path(
    delete,
    path = "/v1/kv/blocks/{key}",
    tag = "blocks",
    params(
        ("key" = String, Path, description = "The block's name: 1 to 512 bytes of UTF-8, percent-encoded."),
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
    ),
    responses((status = 200, description = "Deleted, or it did not exist.", body = DeleteResponse)),
)]
pub(super) async fn delete_block(
    State(state): State<KvState>,
    target: Target,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<axum::Json<DeleteResponse>, Problem> {
    let Target {
        domain, address, ..
    } = target;
    let removed = state
        .cluster
        .blocks()
        .remove(&domain, &[address], deadline)
        .await?;
    Ok(axum::Json(DeleteResponse {
        removed: removed > 0,
    }))
}

fn parse_checksum(value: &HeaderValue) -> Result<u64, Problem> {
    let digits = value.to_str().ok().filter(|digits| digits.len() == 16);
    let parsed = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    parsed.ok_or_else(|| {
        Problem::bad_request(
            "checksum_invalid",
            "the checksum is not 16 hexadecimal digits",
        )
        .param(CHECKSUM.as_str())
    })
}

fn block_missing() -> Problem {
    Problem::not_found("block_missing", "no block with that name is cached")
}
