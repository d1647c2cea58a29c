//! Converts the options and keys of a request into a domain and block addresses.
//!
//! Clients count *blocks*, one for each key. A block has one address for each of its [parts], and *positions* count those.

use std::sync::Arc;

use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::{BlockAddress, BlockLayout, TTL_ADMITTED};
use ultrakv_cluster::Tenant;
use ultrakv_cluster::block::Hint;
use ultrakv_cluster::prompt::{extend_hashes, hash_parts};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::gate::Admitted;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Chain, Item, Kind, Prefix, VERSION};

use super::handles::Resolved;
use super::join::JoinKey;
use super::options::{Options, invalid};
use super::prompt::PromptOptions;
use super::region::Segment;
use super::{Shared, parts};
use crate::KvState;
use crate::blocks::next_use;

/// The number of keys that a lookup hashes before its first cache query.
const LOOKUP_KEYS_FIRST: usize = 256;

/// An admitted request about a chain.
pub(super) struct Request {
    pub(super) domain: Domain,
    /// The resolved block addresses, possibly shared with a handle; the request's chain is the first `length` blocks of them.
    pub(super) resolved: Arc<Resolved>,
    length: usize,
    pub(super) has_handle: bool,
    /// The parts of each block, and the one that a `LOAD` or `STORE` moves.
    pub(super) parts: usize,
    pub(super) part: usize,
    join: Option<u64>,
    /// `LOCATE`: the first block to look up.
    pub(super) start: usize,
    pub(super) keep: bool,
    /// Their indices are positions.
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
    /// The service that the user's salt names.
    pub(super) tenant: Option<Tenant>,
    /// The blocks are an encoder's output, which is counted apart from prompts.
    pub(super) is_encoder_output: bool,
    /// How the blocks travel, as the metrics name it.
    pub(super) transport: &'static str,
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
        mut chain: Chain<'a>,
        admitted: Admitted,
    ) -> Result<(Self, Vec<&'a [u8]>), Problem> {
        let state = &shared.state;
        let options = Options::take(&mut chain, version, kind)?;
        let parts = usize::from(options.parts());
        let start = options.start.unwrap_or(0);
        if start >= prefix.kept + chain.keys.len() {
            return Err(invalid("start must be less than the chain's length"));
        }
        metrics::counter!("ultrakv_binary_keys_total").increment(to_u64(chain.keys.len()));
        let tenant = options
            .user
            .as_ref()
            .and_then(|it| state.cluster.services().tenant(it));
        let (domain, namespace, space, shape) =
            options.namespace(state, caller, tenant.as_ref())?;
        // A layout describes the chain's own blocks.
        let shape = if options.attachments.is_empty() {
            shape
        } else {
            None
        };
        let tokens = options.tokens();
        let timeout = options.timeout().min(state.settings.limits.request_timeout);
        let has_handle = prefix != Prefix::default();
        let mut request = Self {
            domain,
            tenant,
            is_encoder_output: options.is_encoder_output(),
            transport: "tcp",
            resolved: if has_handle {
                shared
                    .handles
                    .get(prefix.handle, &namespace, prefix.kept * parts)?
            } else {
                Arc::new(Resolved::new(namespace, Vec::new(), Vec::new()))
            },
            length: prefix.kept,
            has_handle,
            parts,
            part: options.part.into(),
            join: options.join,
            start,
            keep: options.keep.unwrap_or(false),
            items: positioned(chain.items, &options, kind)?,
            segments: options.segments,
            is_grouped: options.grouped,
            attachments: options.attachments,
            count_as: options
                .count_as
                .map(|model| (caller.service.clone(), model)),
            layout: shape.as_ref().map_or(BlockLayout::OPAQUE, |it| it.stored),
            block_bytes: shape.map(|shape| shape.block_bytes),
            tokens: tokens.unwrap_or(state.settings.cache.block_tokens),
            deadline: state.clock.deadline(timeout),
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
        let first = if is_lookup && !self.keep && !self.prefetch && self.join.is_none() {
            keys.len().min(self.start + LOOKUP_KEYS_FIRST)
        } else {
            keys.len()
        };
        let unresolved = keys.split_off(first);
        self.extend(&keys);
        unresolved
    }

    /// Appends keys to the chain.
    pub(super) fn extend(&mut self, keys: &[&[u8]]) {
        if !keys.is_empty() {
            let namespace = self.resolved.namespace.clone();
            let mut addresses = Vec::with_capacity((self.length + keys.len()) * self.parts);
            addresses.extend(self.addresses());
            namespace.extend(&mut addresses, parts::names(keys, self.parts));
            let hashes = self.hashes_with(keys);
            self.length += keys.len();
            self.has_handle = false;
            self.resolved = Arc::new(Resolved::new(namespace, addresses, hashes));
        }
    }

    /// The number of blocks in the chain.
    pub(super) const fn blocks(&self) -> usize {
        self.length
    }

    /// The client's index of an item's block.
    pub(super) fn block_index(&self, item: &Item) -> u32 {
        item.index / u32::try_from(self.parts).unwrap_or(u32::MAX)
    }

    /// One part's share of a block's tokens, so that budgets and costs count them once.
    pub(super) fn part_tokens(&self) -> u32 {
        self.tokens
            .div_ceil(u32::try_from(self.parts).debug_unwrap_or(1))
    }

    /// Whether a `STORE` must wait for the writers of the other parts.
    pub(super) const fn is_joined(&self) -> bool {
        self.parts > 1 && self.attachments.is_empty()
    }

    /// What this request has in common with those of the other parts' writers, if it joins them at this block.
    pub(super) fn join_key(&self, block: usize) -> Option<JoinKey> {
        Some(JoinKey {
            id: self.join?,
            block: self.addresses().get(block * self.parts)?.key,
            start: self.start,
        })
    }

    /// Returns the address of every part of every block of the chain.
    pub(super) fn addresses(&self) -> &[BlockAddress] {
        &self.resolved.addresses[..self.length * self.parts]
    }

    /// The hash of every prefix of the chain.
    pub(super) fn hashes(&self) -> &[u64] {
        &self.resolved.hashes[..self.length]
    }

    /// The same, if the chain went on with `keys`.
    pub(super) fn hashes_with(&self, keys: &[&[u8]]) -> Vec<u64> {
        let mut hashes = self.hashes().to_vec();
        extend_hashes(&mut hashes, self.seed, keys);
        hashes
    }

    /// The address of one part of an attachment of the last block of `chain`.
    pub(super) fn attached(
        &self,
        chain: &[BlockAddress],
        name: &str,
        part: usize,
    ) -> Option<BlockAddress> {
        let name = parts::attachment(name, part, self.parts);
        self.resolved.namespace.attached(chain, &name)
    }

    /// Returns the request's chain of addresses, to be stored under a new handle.
    pub(super) fn resolved(&self) -> Arc<Resolved> {
        if self.has_handle {
            Arc::new(Resolved::new(
                self.resolved.namespace.clone(),
                self.addresses().to_vec(),
                self.hashes().to_vec(),
            ))
        } else {
            Arc::clone(&self.resolved)
        }
    }

    /// The address of the block that a request's item names, and the chain before that block.
    pub(super) fn block_of(&self, item: &Item) -> Option<(BlockAddress, &[BlockAddress])> {
        let chain = self.addresses().get(..=item.position())?;
        match self.attachments.first() {
            Some(name) => Some((self.attached(chain, name, self.part)?, chain)),
            None => chain.split_last().map(|(last, before)| (*last, before)),
        }
    }

    /// The length of the chain up to the last of these items.
    pub(super) fn depth_after(&self, items: &[Item]) -> usize {
        let last = items.iter().map(Item::position).max();
        last.map_or(0, |last| self.addresses().len().min(last + 1))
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
        metrics::counter!("ultrakv_binary_transport_bytes_total", "transport" => self.transport)
            .increment(bytes);
        if self.is_encoder_output {
            metrics::counter!("ultrakv_encoder_bytes_total", "operation" => operation)
                .increment(bytes);
        }
    }

    /// Sends the request's `next_use_ms` retention hint, if it has one, to the nodes that hold the chain.
    pub(super) async fn hint(&self, state: &KvState) {
        if let Some(ms) = self.next_use_ms {
            // A hint that does not arrive is no failure.
            let _ = state
                .cluster
                .blocks()
                .hint(
                    &self.domain,
                    self.addresses(),
                    Hint::NextUse(ms),
                    self.deadline,
                )
                .await;
        }
    }
}

/// Replaces each item's block by the position of its part. An attachment follows its block's last part.
fn positioned(mut items: Vec<Item>, options: &Options, kind: Kind) -> Result<Vec<Item>, Problem> {
    let is_attachment = !options.attachments.is_empty();
    let is_joined = kind == Kind::Store && options.parts() > 1 && !is_attachment;
    if is_joined && !items.is_sorted_by(|a, b| a.index + 1 == b.index) {
        return Err(invalid("a STORE of a part takes consecutive blocks"));
    }
    let part = if is_attachment {
        options.parts() - 1
    } else {
        options.part
    };
    for item in &mut items {
        item.index = item.index * u32::from(options.parts()) + u32::from(part);
    }
    Ok(items)
}
