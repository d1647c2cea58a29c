//! Read-only eviction diagnostics: each block's status, the next victims, and the reasons.

use super::Shard;
use crate::codec::Codec;
use crate::event::{ArenaId, Pin};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::{Explanation, PolicyStats};

/// A block's eviction status.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockStatus {
    /// The block's key.
    pub key: BlockKey,
    /// The block's parent, if that is present and linked.
    pub parent: Option<BlockKey>,
    /// The arena that holds the block.
    pub arena: ArenaId,
    /// Number of blocks before this one in its chain, as reported by its writer.
    pub depth: u16,
    /// Number of the block's children that are present.
    pub children: u32,
    /// Number of open leases on the block.
    pub leases: u32,
    /// The block's pin.
    pub pin: Pin,
    /// The block's remaining TTL in milliseconds, `None` for no limit.
    pub ttl_ms: Option<u64>,
    /// Bytes of the block's pages.
    pub bytes: u64,
    /// Tokens that the block covers.
    pub tokens: u32,
    /// The codec that the block is stored with.
    pub codec: Codec,
    /// Whether the block may be re-encoded in fewer bytes when space is short.
    pub shrinks: bool,
    /// The policy's explanation of the block's place in the eviction order.
    pub explanation: Explanation,
}

impl BlockStatus {
    /// Explains why the block is or is not evictable, as a sentence without a full stop. Gives the strongest reason.
    pub fn reason(&self) -> String {
        let plural = |count: u32, one: &str, many: &str| match count {
            1 => one.to_owned(),
            count => format!("{count} {many}"),
        };
        if self.pin == Pin::Hard {
            return "it is hard-pinned, so it is never evicted".to_owned();
        }
        if self.leases > 0 {
            let holders = plural(self.leases, "a reader holds it", "readers hold it");
            return format!("{holders}, so it cannot be evicted now");
        }
        if self.children > 0 {
            let after = plural(
                self.children,
                "a block that follows it is",
                "blocks that follow it are",
            );
            return format!("{after} cached and useless without it, so they are evicted first");
        }
        if self.pin == Pin::Soft {
            return "it is soft-pinned, so it is evicted only when no other block can be"
                .to_owned();
        }
        "nothing holds it: it is evicted when it has the lowest score of the evictable blocks"
            .to_owned()
    }
}

impl Shard {
    /// Returns a block's eviction status, if it is present.
    pub fn explain(&self, key: &BlockKey) -> Option<BlockStatus> {
        self.find_live(key).map(|id| self.status_of(id))
    }

    /// Previews up to `limit` blocks in eviction order; see [`crate::Policy::next_victims`].
    pub fn outlook(&self, limit: usize) -> Vec<BlockStatus> {
        let orders = self.orders_by_crowding().into_iter();
        let ids = orders.flat_map(|order| self.policy(order).next_victims(&self.forest, limit));
        ids.take(limit).map(|id| self.status_of(id)).collect()
    }

    /// Returns the statistics of the shard's policy.
    pub fn policy_figures(&self) -> PolicyStats {
        self.policy.stats()
    }

    fn status_of(&self, id: BlockId) -> BlockStatus {
        let record = &self.table.records[id.0];
        let parent = self.forest.parent(id);
        let policy = self.policy(self.order_of(id));
        BlockStatus {
            key: *self.forest.key(id),
            parent: parent.map(|parent| *self.forest.key(parent)),
            arena: self.regions[record.arena].id,
            depth: self.forest.depth(id),
            children: self.forest.children(id),
            leases: u32::from(record.leases),
            pin: record.pin(),
            ttl_ms: self.ttl_ms(record.expires()),
            bytes: self.bytes_of(&self.table.extents(id, self.config.page_bytes)),
            tokens: record.tokens(),
            codec: record.header().codec,
            shrinks: self.shrink_loss(id).is_some() && policy.expected_value(id).is_some(),
            explanation: policy.explain(&self.forest, id),
        }
    }
}
