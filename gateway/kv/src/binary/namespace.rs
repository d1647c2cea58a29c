//! Turns the options and keys of a request into a domain and block addresses.

use std::time::Duration;

use serde::Deserialize;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::{BlockAddress, BlockKind, BlockLayout, Dtype, LAYOUT_VERSION, Namespace};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::parse_json;
use ultrakv_gateway_core::gate::Admitted;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Chain, Item};

use crate::KvState;
use crate::blocks::next_use;
use crate::name::SALT_BYTES_MAX;

const MODEL_BYTES_MAX: usize = 1_024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Options {
    model: String,
    salt: Option<String>,
    layout: Option<Layout>,
    tokens: Option<u32>,
    timeout_ms: Option<u64>,
    ttl_ms: Option<u64>,
    next_use_ms: Option<u32>,
    prefetch: Option<bool>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
struct Layout {
    dtype: Element,
    layers: u16,
    heads: u16,
    head_size: u16,
    tokens: u32,
    #[serde(default)]
    kind: Tensor,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Element {
    Float32,
    Float16,
    Bfloat16,
    Float8E4m3,
    Float8E5m2,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Tensor {
    #[default]
    Kv,
    Latent,
}

/// What a declared layout means for the cache.
struct Shape {
    /// How its blocks are stored.
    stored: BlockLayout,
    block_bytes: u64,
    /// What stands for it in keys. Never changed.
    encoded: Vec<u8>,
}

impl Layout {
    fn shape(self) -> Option<Shape> {
        // An 8-bit element is sized as half of a 16-bit one, and stored as opaque bytes: its scales stay in the engine, so the
        // error of quantizing it again could not be bounded.
        let (dtype, fp8_format) = match self.dtype {
            Element::Float32 => (Dtype::F32, 0),
            Element::Float16 => (Dtype::F16, 0),
            Element::Bfloat16 => (Dtype::Bf16, 0),
            Element::Float8E4m3 => (Dtype::F16, 1),
            Element::Float8E5m2 => (Dtype::F16, 2),
        };
        let layout = BlockLayout {
            kind: match self.kind {
                Tensor::Kv => BlockKind::Kv,
                Tensor::Latent => BlockKind::Latent,
            },
            dtype,
            layers: self.layers,
            kv_heads: self.heads,
            head_size: self.head_size,
        };
        let bytes = layout
            .payload_bytes(self.tokens)
            .filter(|bytes| *bytes > 0)?;
        let (stored, block_bytes) = match fp8_format {
            0 => (layout, bytes),
            _ => (BlockLayout::OPAQUE, bytes / 2),
        };
        let parts: [&[u8]; 3] = [
            &[LAYOUT_VERSION, fp8_format],
            &layout.encode(),
            &self.tokens.to_le_bytes(),
        ];
        Some(Shape {
            stored,
            block_bytes,
            encoded: parts.concat(),
        })
    }
}

/// An admitted request about a chain.
pub(super) struct Request {
    pub(super) domain: Domain,
    /// Of every key of the chain.
    pub(super) addresses: Vec<BlockAddress>,
    pub(super) items: Vec<Item>,
    pub(super) layout: BlockLayout,
    /// The length of every block, if a layout was declared.
    pub(super) block_bytes: Option<u64>,
    pub(super) tokens: u32,
    pub(super) deadline: Deadline,
    pub(super) ttl_ms: Option<u64>,
    pub(super) next_use_ms: Option<u64>,
    pub(super) prefetch: bool,
    admitted: Admitted,
}

impl Request {
    pub(super) fn resolve(
        state: &KvState,
        caller: &Caller,
        chain: Chain<'_>,
        admitted: Admitted,
    ) -> Result<Self, Problem> {
        let options: Options =
            parse_json(chain.options).map_err(|problem| invalid(problem.detail()))?;
        let salt = options.salt.as_deref();
        if !(1..=MODEL_BYTES_MAX).contains(&options.model.len()) {
            return Err(invalid(&format!(
                "model must be 1 to {MODEL_BYTES_MAX} bytes"
            )));
        }
        if salt.is_some_and(|salt| salt.len() > SALT_BYTES_MAX) {
            return Err(invalid(&format!(
                "salt must be at most {SALT_BYTES_MAX} bytes"
            )));
        }
        let unsized_layout = || invalid("the layout has a dimension of 0, or its size overflows");
        let shape = options
            .layout
            .map(|layout| layout.shape().ok_or_else(unsized_layout));
        let shape = shape.transpose()?;
        let layout = shape
            .as_ref()
            .map_or(BlockLayout::OPAQUE, |shape| shape.stored);
        let domain = match layout.kind {
            BlockKind::Opaque => state.cluster.domain(&caller.service, salt)?,
            BlockKind::Kv | BlockKind::Latent => {
                state.cluster.numbers_domain(&caller.service, salt)?
            }
        };
        let encoded = shape.as_ref().map_or(&[][..], |shape| &shape.encoded);
        let namespace = Namespace::new(&domain, &options.model, encoded);
        let tokens = options
            .layout
            .map(|layout| layout.tokens)
            .or(options.tokens);
        let timeout = options
            .timeout_ms
            .map_or(Duration::MAX, Duration::from_millis);
        Ok(Self {
            domain,
            addresses: namespace.chain(chain.keys.into_iter()),
            items: chain.items,
            layout,
            block_bytes: shape.map(|shape| shape.block_bytes),
            tokens: tokens.unwrap_or(state.settings.cache.block_tokens),
            deadline: state
                .clock
                .deadline(timeout.min(state.settings.limits.request_timeout)),
            ttl_ms: options.ttl_ms,
            next_use_ms: next_use(options.next_use_ms)?,
            prefetch: options.prefetch.unwrap_or(false),
            admitted,
        })
    }

    /// The addresses of the items.
    pub(super) fn item_addresses(&self) -> Vec<BlockAddress> {
        let addresses = self
            .items
            .iter()
            .filter_map(|item| self.addresses.get(item.position()));
        addresses.copied().collect()
    }

    /// Counts block bytes against the caller's quota, and in the metrics.
    pub(super) fn count(&self, operation: &'static str, bytes: u64) {
        self.admitted.add_bytes(bytes);
        metrics::counter!("ultrakv_binary_bytes_total", "operation" => operation).increment(bytes);
    }

    /// Passes `next_use_ms` on to the holders, if it was given.
    pub(super) async fn hint(&self, state: &KvState) {
        if let Some(ms) = self.next_use_ms {
            // A hint that does not arrive is no failure.
            let _ = state
                .cluster
                .expect(&self.domain, &self.addresses, ms, self.deadline)
                .await;
        }
    }
}

fn invalid(detail: &str) -> Problem {
    Problem::bad_request("options_invalid", detail)
        .hint("see docs/binary-protocol.md for the options of a chain")
}
