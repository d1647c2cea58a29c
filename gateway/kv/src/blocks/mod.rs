//! The HTTP block API for inference engines: single blocks as octet streams, batches as frames.
//!
//! Block data is opaque and immutable; the first write of a name wins. [`crate::name`] maps names to keys.

mod batch;
mod chains;
mod exists;
mod frame;
mod hint;
mod lease;
mod offer;
mod pieces;
mod range;
mod single;

use serde::Deserialize;
use ultrakv_actors::Domain;
use ultrakv_cache::BlockAddress;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(crate) use self::chains::OpenChains;
use crate::KvState;
use crate::name;

pub(crate) use self::hint::next_use;
pub(crate) use self::lease::HeldLeases;
pub(crate) use self::offer::check_block;
pub(crate) use self::pieces::{verify, verify_with};

/// The most blocks one request may name: eight times the 128 pages of SGLang's batches.
pub(crate) const BATCH_BLOCKS_MAX: usize = 1_024;

/// Returns the block routes.
pub(crate) fn router() -> OpenApiRouter<KvState> {
    OpenApiRouter::new()
        .routes(routes!(
            single::get_block,
            single::put_block,
            single::delete_block
        ))
        .routes(routes!(exists::exists))
        .routes(routes!(exists::release))
        .routes(routes!(hint::hints))
        .routes(routes!(batch::get_blocks))
        .routes(routes!(batch::put_blocks))
}

/// The keys of a batch, in order.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct KeysBody {
    /// Names of blocks, 1 to 1 024.
    #[schema(min_items = 1, max_items = 1024, example = json!(["layer-0/block-7", "layer-0/block-8"]))]
    keys: Vec<String>,
}

/// Refuses a batch with an invalid number of keys or an invalid key.
fn check_batch(keys: &[String]) -> Result<(), Problem> {
    if keys.is_empty() || keys.len() > BATCH_BLOCKS_MAX {
        let detail = format!(
            "a batch must have 1 to {BATCH_BLOCKS_MAX} keys, this one has {}",
            keys.len()
        );
        return Err(Problem::bad_request("batch_size", detail).param("keys"));
    }
    for (index, key) in keys.iter().enumerate() {
        name::check(key.as_bytes(), &format!("keys[{index}]"))?;
    }
    Ok(())
}

/// Maps key names to block addresses, in the same way for every block route.
fn addresses(domain: &Domain, keys: &[String]) -> Vec<BlockAddress> {
    keys.iter()
        .map(|key| name::address(domain, key.as_bytes()))
        .collect()
}
