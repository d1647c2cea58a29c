//! Read-only eviction diagnostics: each block's status, the next victims, and the reasons.

use super::Shard;
use crate::codec::Codec;
use crate::event::{ArenaId, Pin};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::{Explanation, Figures};

/// How a block stands among those that may give way.
#[derive(Clone, Debug, PartialEq)]
pub struct Standing {
    /// The block.
    pub key: BlockKey,
    /// The block before it, when that is here and linked.
    pub parent: Option<BlockKey>,
    /// The arena that it lies in.
    pub arena: ArenaId,
    /// Blocks before it in its chain, as far as it was told.
    pub depth: u16,
    /// Blocks here that follow it.
    pub children: u32,
    /// Claims on it that are open.
    pub leases: u32,
    /// Its pin.
    pub pin: Pin,
    /// Milliseconds it has left, `None` for no limit.
    pub ttl_ms: Option<u64>,
    /// Bytes of its pages.
    pub bytes: u64,
    /// Tokens it covers.
    pub tokens: u32,
    /// How it is stored.
    pub codec: Codec,
    /// Whether it may be stored in fewer bytes when room is short.
    pub shrinks: bool,
    /// What the policy says of it.
    pub explanation: Explanation,
}

impl Standing {
    /// Why it stays or may go, as a sentence without its full stop: what keeps it most firmly comes first.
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
    /// How a block stands in the order of eviction, if it is here.
    pub fn explain(&self, key: &BlockKey) -> Option<Standing> {
        self.find_live(key).map(|id| self.standing(id))
    }

    /// The blocks that would go next if nothing changed, the first to go first, `many` at most; see
    /// [`crate::Policy::outlook`].
    pub fn outlook(&self, many: usize) -> Vec<Standing> {
        let orders = self.orders_in_turn().into_iter();
        let ids = orders.flat_map(|order| self.policy(order).outlook(&self.forest, many));
        ids.take(many).map(|id| self.standing(id)).collect()
    }

    /// How the policy is doing.
    pub fn policy_figures(&self) -> Figures {
        self.policy.figures()
    }

    fn standing(&self, id: BlockId) -> Standing {
        let record = &self.table.records[id.0];
        let parent = self.forest.parent(id);
        let policy = self.policy(self.order_of(id));
        Standing {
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
            shrinks: self.shrink_loss(id).is_some() && policy.worth(id).is_some(),
            explanation: policy.explain(&self.forest, id),
        }
    }
}
