//! Looks up which blocks are cached in the cluster, and optionally leases them.
//!
//! An engine looks up a prefix before computing it; a lease prevents eviction between the lookup and the read. Remote blocks
//! are looked up in the local directory, with no network hop, or leased from their holders, with one hop per node. No block
//! data moves.

use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use ultrakv_cluster::block::{Intent, Lookup};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::lease::LeaseName;
use super::{addresses, check_batch};
use crate::KvState;
use crate::name::Scope;

/// The blocks to look up.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ExistsBody {
    /// Names of blocks in the order of their chain, 1 to 1 024.
    #[schema(min_items = 1, max_items = 1024, example = json!(["layer-0/block-7", "layer-0/block-8"]))]
    keys: Vec<String>,
    /// Protects the cached prefix from eviction for this long, on any node; at most `cache.lease_ms_max`. Without a lease,
    /// the result for blocks on other nodes is only a hint.
    #[schema(example = 5000)]
    lease_ms: Option<u32>,
}

/// The result of a lookup.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ExistsAnswer)]
pub(super) struct ExistsResponse {
    /// For each key, whether its block is cached on some node.
    present: Vec<bool>,
    /// The number of leading keys that are cached without a gap.
    prefix_blocks: usize,
    /// The lease on the cached prefix, if one was requested and the prefix is not empty.
    lease: Option<LeaseResponse>,
}

/// A granted lease.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LeaseAnswer)]
pub(super) struct LeaseResponse {
    /// The lease's id, for `DELETE /v1/kv/leases/{id}`, which releases it early. Blocks on other nodes stay leased until it expires.
    id: String,
    /// Milliseconds until the lease expires.
    expires_in_ms: u32,
}

/// The result of releasing a lease.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ReleaseAnswer)]
pub(super) struct ReleaseResponse {
    /// Whether the lease existed.
    released: bool,
}

/// Checks which blocks are cached, and the length of the cached prefix.
#[utoipa::path(
    post,
    path = "/v1/kv/exists",
    tag = "blocks",
    params(("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service.")),
    request_body = ExistsBody,
    responses((status = 200, description = "One boolean for each key.", body = ExistsResponse)),
)]
pub(super) async fn exists(
    State(state): State<KvState>,
    caller: Caller,
    Scope(domain): Scope,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<ExistsBody>,
) -> Result<axum::Json<ExistsResponse>, Problem> {
    check_batch(&body.keys)?;
    let lease_ms_max = state.settings.cache.lease_ms_max;
    if body
        .lease_ms
        .is_some_and(|lease_ms| lease_ms == 0 || lease_ms > lease_ms_max)
    {
        let detail = format!("a lease must last 1 to {lease_ms_max} ms");
        return Err(Problem::bad_request("lease_invalid", detail).param("lease_ms"));
    }
    let addresses = addresses(&domain, &body.keys);
    let lookup = Lookup::named(
        &addresses,
        body.lease_ms.map_or(Intent::Read, Intent::Lease),
    );
    let found = state
        .cluster
        .blocks()
        .locate(&domain, lookup, deadline)
        .await?;
    let prefix_blocks = found.leading().count();
    let present = found.are_cached();
    let lease = match body.lease_ms {
        Some(lease_ms) if prefix_blocks > 0 => {
            let until = state
                .clock
                .deadline(std::time::Duration::from_millis(lease_ms.into()));
            let name = state.leases.hold(&caller.service, found.held, until)?;
            Some(LeaseResponse {
                id: name.to_string(),
                expires_in_ms: lease_ms,
            })
        }
        _ => None,
    };
    Ok(axum::Json(ExistsResponse {
        present,
        prefix_blocks,
        lease,
    }))
}

/// Releases a lease early.
#[utoipa::path(
    delete,
    path = "/v1/kv/leases/{id}",
    tag = "blocks",
    params(("id" = String, Path, description = "The lease id that `exists` returned.")),
    responses((status = 200, description = "The lease was released, or had already ended.", body = ReleaseResponse)),
)]
pub(super) async fn release(
    State(state): State<KvState>,
    caller: Caller,
    id: Result<Path<String>, axum::extract::rejection::PathRejection>,
) -> Result<axum::Json<ReleaseResponse>, Problem> {
    let name = id.ok().and_then(|Path(id)| id.parse::<LeaseName>().ok());
    let released = name.is_some_and(|name| state.leases.release(&caller.service, name));
    Ok(axum::Json(ReleaseResponse { released }))
}
