//! Converts the options and keys of a request into a domain and block addresses.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::{
    BlockAddress, BlockKind, BlockLayout, Dtype, LAYOUT_VERSION, Namespace, TTL_ADMITTED,
};
use ultrakv_cluster::prompt::{KEEP_MS_MAX, extend_hashes, hash_parts};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::parse_json;
use ultrakv_gateway_core::gate::Admitted;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Chain, Item, Kind, Prefix, VERSION};

use super::Shared;
use super::handles::Resolved;
use super::prompt::PromptOptions;
use super::region::Segment;
use crate::KvState;
use crate::blocks::next_use;
use crate::name::SALT_BYTES_MAX;

const MODEL_BYTES_MAX: usize = 1_024;
const SEGMENTS_MAX: usize = 512;
const ATTACHMENTS_MAX: usize = 64;
const ATTACHMENT_NAME_BYTES_MAX: usize = 64;
/// The number of keys that a lookup hashes before its first cache query.
const LOOKUP_KEYS_FIRST: usize = 256;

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
    keep: Option<bool>,
    start: Option<usize>,
    #[serde(default)]
    segments: Vec<Segment>,
    #[serde(default)]
    grouped: bool,
    #[serde(default)]
    attachments: Vec<String>,
    count_as: Option<String>,
    user: Option<String>,
    #[serde(default)]
    prompt: PromptOptions,
}

impl Options {
    fn parse(json: &[u8], version: u32, kind: Kind) -> Result<Self, Problem> {
        let options: Self = parse_json(json).map_err(|problem| invalid(problem.detail()))?;
        if !(1..=MODEL_BYTES_MAX).contains(&options.model.len()) {
            return Err(invalid(&format!(
                "model must be 1 to {MODEL_BYTES_MAX} bytes"
            )));
        }
        if options
            .salt
            .as_ref()
            .is_some_and(|salt| salt.len() > SALT_BYTES_MAX)
        {
            return Err(invalid(&format!(
                "salt must be at most {SALT_BYTES_MAX} bytes"
            )));
        }
        let has_handles = options.keep.is_some() || options.start.is_some();
        let shapes_load = options.grouped || !options.segments.is_empty();
        if version == VERSION && (has_handles || shapes_load || options.count_as.is_some()) {
            return Err(invalid(
                "keep, start, count_as, grouped and segments need version 2 of the protocol",
            ));
        }
        if options.segments.len() > if kind == Kind::Load { SEGMENTS_MAX } else { 0 } {
            return Err(invalid(&format!(
                "only LOAD takes segments, and at most {SEGMENTS_MAX}"
            )));
        }
        if options.prompt.keep_ms > Some(KEEP_MS_MAX) {
            return Err(invalid(
                "a prompt is kept for at most 24 hours after each use",
            ));
        }
        let names_max = match kind {
            _ if version == VERSION => 0,
            Kind::Locate => ATTACHMENTS_MAX,
            Kind::Expect if options.prompt.keep_ms.is_some() => ATTACHMENTS_MAX,
            Kind::Load | Kind::Store => 1,
            _ => 0,
        };
        let names = &options.attachments;
        if names.len() > names_max || names.iter().any(|it| it.len() > ATTACHMENT_NAME_BYTES_MAX) {
            return Err(invalid(&format!(
                "this request takes at most {names_max} attachments, with names of up to {ATTACHMENT_NAME_BYTES_MAX} bytes"
            )));
        }
        Ok(options)
    }

    /// The domain and the namespace, a digest of the model and the layout, and the blocks' shape.
    fn namespace(
        &self,
        state: &KvState,
        caller: &Caller,
    ) -> Result<(Domain, Namespace, u64, Option<Shape>), Problem> {
        let unsized_layout = || invalid("the layout has a dimension of 0, or its size overflows");
        let shape = self.layout.map(|it| it.shape().ok_or_else(unsized_layout));
        let (shape, salt) = (shape.transpose()?, self.salt.as_deref());
        let domain = match shape.as_ref().map(|shape| shape.stored.kind) {
            None | Some(BlockKind::Opaque) => state.cluster.domain(&caller.service, salt)?,
            Some(BlockKind::Kv | BlockKind::Latent) => {
                state.cluster.numbers_domain(&caller.service, salt)?
            }
        };
        let encoded = shape.as_ref().map_or(&[][..], |shape| &shape.encoded);
        let user = self.user.as_ref();
        let user = user.and_then(|user| state.cluster.prompts().user_keys(&caller.service, user));
        let namespace = Namespace::new(&domain, &self.model, encoded).for_user(user);
        Ok((
            domain,
            namespace,
            hash_parts(&[self.model.as_bytes(), encoded]),
            shape,
        ))
    }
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

/// The storage layout, block size and key encoding that follow from the tensor layout that a client declares.
struct Shape {
    /// The layout in which the cache stores the client's blocks.
    stored: BlockLayout,
    block_bytes: u64,
    /// The layout's encoding in keys. The format must never change.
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
    /// The resolved block addresses, possibly shared with a handle; the request's chain is the first `length` of them.
    resolved: Arc<Resolved>,
    length: usize,
    has_handle: bool,
    /// `LOCATE`: the first position in the chain to look up.
    pub(super) start: usize,
    pub(super) keep: bool,
    pub(super) items: Vec<Item>,
    /// `LOAD`: the parts of each item in a region; empty if it is contiguous.
    pub(super) segments: Vec<Segment>,
    /// `LOAD`: whether one `BLOCK` frame may describe several blocks.
    pub(super) is_grouped: bool,
    /// `LOCATE`: the attachments to look for. `LOAD`, `STORE`: the one that each item stands for, if any.
    pub(super) attachments: Vec<String>,
    /// `LOCATE`: the service and model under which hits and misses are counted.
    pub(super) count_as: Option<(String, String)>,
    pub(super) layout: BlockLayout,
    /// The length of every block, if a layout was declared.
    pub(super) block_bytes: Option<u64>,
    pub(super) tokens: u32,
    pub(super) deadline: Deadline,
    pub(super) ttl_ms: Option<u64>,
    pub(super) next_use_ms: Option<u64>,
    pub(super) prefetch: bool,
    pub(super) prompt: PromptOptions,
    pub(super) user: Option<String>,
    /// A digest of the model and the layout, and the seed of the prefixes' hashes, which differs by domain and user.
    pub(super) space: u64,
    seed: u64,
    admitted: Admitted,
}

impl Request {
    /// Validates a request and resolves its keys to block addresses. A lookup may end early, so its last keys are returned unhashed; see
    /// [`Self::extend`].
    pub(super) fn resolve<'a>(
        shared: &Shared,
        caller: &Caller,
        version: u32,
        kind: Kind,
        prefix: Prefix,
        chain: Chain<'a>,
        admitted: Admitted,
    ) -> Result<(Self, Vec<&'a [u8]>), Problem> {
        let (state, options) = (&shared.state, Options::parse(chain.options, version, kind)?);
        let start = options.start.unwrap_or(0);
        if start >= prefix.kept + chain.keys.len() {
            return Err(invalid("start must be less than the chain's length"));
        }
        metrics::counter!("ultrakv_binary_keys_total")
            .increment(u64::try_from(chain.keys.len()).unwrap_or(0));
        let (domain, namespace, space, shape) = options.namespace(state, caller)?;
        // A layout describes the chain's own blocks.
        let shape = shape.filter(|_| options.attachments.is_empty());
        let tokens = options
            .layout
            .map(|layout| layout.tokens)
            .or(options.tokens);
        let timeout = options
            .timeout_ms
            .map_or(Duration::MAX, Duration::from_millis);
        let has_handle = prefix != Prefix::default();
        let mut request = Self {
            domain,
            resolved: match has_handle {
                true => shared.handles.get(prefix.handle, &namespace, prefix.kept)?,
                false => Arc::new(Resolved::new(namespace, Vec::new(), Vec::new())),
            },
            length: prefix.kept,
            has_handle,
            start,
            keep: options.keep.unwrap_or(false),
            items: chain.items,
            segments: options.segments,
            is_grouped: options.grouped,
            attachments: options.attachments,
            count_as: options
                .count_as
                .map(|model| (caller.service.clone(), model)),
            layout: shape.as_ref().map_or(BlockLayout::OPAQUE, |it| it.stored),
            block_bytes: shape.map(|shape| shape.block_bytes),
            tokens: tokens.unwrap_or(state.settings.cache.block_tokens),
            deadline: state
                .clock
                .deadline(timeout.min(state.settings.limits.request_timeout)),
            ttl_ms: options
                .ttl_ms
                .or(options.prompt.admit.then_some(TTL_ADMITTED)),
            seed: hash_parts(&[
                domain.effective.as_bytes(),
                options.user.as_deref().unwrap_or_default().as_bytes(),
            ]),
            space,
            prompt: options.prompt,
            user: options.user,
            next_use_ms: next_use(options.next_use_ms)?,
            prefetch: options.prefetch.unwrap_or(false),
            admitted,
        };
        let unresolved =
            request.resolve_first(chain.keys, version > VERSION && kind == Kind::Locate);
        Ok((request, unresolved))
    }

    /// Appends keys to the chain, and returns those that a lookup may not need.
    fn resolve_first<'a>(&mut self, mut keys: Vec<&'a [u8]>, is_lookup: bool) -> Vec<&'a [u8]> {
        let first = match is_lookup && !self.keep && !self.prefetch {
            true => keys.len().min(self.start + LOOKUP_KEYS_FIRST),
            false => keys.len(),
        };
        let unresolved = keys.split_off(first);
        self.extend(&keys);
        unresolved
    }

    /// Appends keys to the chain.
    pub(super) fn extend(&mut self, keys: &[&[u8]]) {
        if !keys.is_empty() {
            let (namespace, mut addresses) =
                (self.resolved.namespace.clone(), self.addresses().to_vec());
            namespace.extend(&mut addresses, keys.iter().copied());
            let hashes = self.hashes_with(keys);
            (self.length, self.has_handle) = (addresses.len(), false);
            self.resolved = Arc::new(Resolved::new(namespace, addresses, hashes));
        }
    }

    /// Returns the address of every key of the chain.
    pub(super) fn addresses(&self) -> &[BlockAddress] {
        self.resolved.addresses.split_at(self.length).0
    }

    /// The hash of every prefix of the chain.
    pub(super) fn hashes(&self) -> &[u64] {
        self.resolved.hashes.split_at(self.length).0
    }

    /// The same, if the chain went on with `keys`.
    pub(super) fn hashes_with(&self, keys: &[&[u8]]) -> Vec<u64> {
        let mut hashes = self.hashes().to_vec();
        extend_hashes(&mut hashes, self.seed, keys);
        hashes
    }

    /// The address of an attachment of the last block of `chain`.
    pub(super) fn attached(&self, chain: &[BlockAddress], name: &str) -> Option<BlockAddress> {
        self.resolved.namespace.attached(chain, name)
    }

    /// Returns the request's chain of addresses, to be stored under a new handle.
    pub(super) fn resolved(&self) -> Arc<Resolved> {
        match self.has_handle {
            true => Arc::new(Resolved::new(
                self.resolved.namespace.clone(),
                self.addresses().to_vec(),
                self.hashes().to_vec(),
            )),
            false => Arc::clone(&self.resolved),
        }
    }

    /// For a load by a handle, the blocks that it counts as used: the rest of the handle's chain if it begins a transfer, and else
    /// none. Eviction thus sees one request, however many loads the transfer takes.
    pub(super) fn used_by_transfer(&self) -> Option<&[BlockAddress]> {
        let is_of_chain = self.has_handle && self.attachments.is_empty();
        let first = self.items.first().filter(|_| is_of_chain)?.position();
        let rest = self.resolved.addresses.get(first..);
        Some(
            rest.filter(|_| self.resolved.begins_transfer(first))
                .unwrap_or_default(),
        )
    }

    /// The address of the block that a request's item names, and the chain before that block.
    pub(super) fn block_of(&self, item: &Item) -> Option<(BlockAddress, &[BlockAddress])> {
        let chain = self.addresses().get(..=item.position())?;
        match self.attachments.first() {
            Some(name) => Some((self.attached(chain, name)?, chain)),
            None => chain.split_last().map(|(last, before)| (*last, before)),
        }
    }

    /// The length of the chain up to the last of these items.
    pub(super) fn depth_after(&self, items: &[Item]) -> usize {
        let last = items.iter().map(Item::position).max();
        last.map_or(0, |last| self.length.min(last + 1))
    }

    /// The addresses of the blocks that the request's items name.
    pub(super) fn item_addresses(&self) -> Vec<BlockAddress> {
        let blocks = self.items.iter().filter_map(|item| self.block_of(item));
        blocks.map(|(address, _)| address).collect()
    }

    /// Counts block bytes against the caller's quota, and in the metrics.
    pub(super) fn count(&self, operation: &'static str, bytes: u64) {
        self.admitted.add_bytes(bytes);
        metrics::counter!("ultrakv_binary_bytes_total", "operation" => operation).increment(bytes);
    }

    /// Sends the request's `next_use_ms` retention hint, if it has one, to the nodes that hold the chain.
    pub(super) async fn hint(&self, state: &KvState) {
        if let Some(ms) = self.next_use_ms {
            // A hint that does not arrive is no failure.
            let _ = state
                .cluster
                .expect(&self.domain, self.addresses(), ms, self.deadline)
                .await;
        }
    }
}

fn invalid(detail: &str) -> Problem {
    Problem::bad_request("options_invalid", detail)
        .hint("see docs/binary-protocol.md for the options of a chain")
}
