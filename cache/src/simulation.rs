//! A policy with a prefix forest and no payloads, driven as a shard drives them.

use crate::forest::{BlockId, Forest, Inserted};
use crate::key::BlockKey;
use crate::policy::{
    BlockInfo, IncomingBlock, Policy, PolicyKind, Rank, Setup, path, victim_excluding,
};
use crate::time::Now;

/// A simulated shard.
#[derive(Debug)]
pub struct Simulation {
    forest: Forest,
    policy: Box<dyn Policy>,
    /// The bytes of each block and the time of its last use, by its id.
    blocks: Vec<(u64, Now)>,
    free_bytes: u64,
    now: Now,
}

/// Why a [`Simulation`] did not store a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotStored {
    /// The policy prefers its victim.
    Declined,
    /// No block can be evicted.
    Full,
}

impl Simulation {
    /// An empty shard for `bytes` of blocks.
    pub fn new(kind: PolicyKind, setup: &Setup, bytes: u64) -> Self {
        Self {
            forest: Forest::new(),
            policy: kind.make(setup),
            blocks: Vec::new(),
            free_bytes: bytes,
            now: Now(0),
        }
    }

    /// The blocks that are present.
    pub const fn forest(&self) -> &Forest {
        &self.forest
    }

    /// Begins a request that hits `last` and its ancestors.
    pub fn begin(&mut self, now: Now, last: Option<BlockId>) {
        self.now = now;
        self.policy.begin(now);
        if let Some(last) = last {
            self.policy.touch(&self.forest, last);
        }
        for id in last.into_iter().flat_map(|last| path(&self.forest, last)) {
            if let Some((_, used)) = self.blocks.get_mut(id.index()) {
                *used = now;
            }
        }
    }

    /// Stores a block after `parent`. `on_evict` gets each victim, and the milliseconds since its last use.
    pub fn store(
        &mut self,
        key: &BlockKey,
        parent_key: Option<&BlockKey>,
        info: BlockInfo,
        mut on_evict: impl FnMut(&BlockKey, u64),
    ) -> Result<(), NotStored> {
        let parent = parent_key.and_then(|parent| self.forest.find(parent));
        let incoming = IncomingBlock {
            key,
            parent,
            is_orphan: parent_key.is_some() && parent.is_none(),
            facts: info,
        };
        let is_new = self.forest.find(key).is_none();
        while is_new && self.free_bytes < info.bytes {
            let policy = self.policy.as_mut();
            let forest = &self.forest;
            let victim = victim_excluding(policy, forest, Some(&incoming), parent, || Rank::Normal);
            let victim = victim.ok_or(NotStored::Full)?;
            if !policy.admits(forest, &incoming, victim) {
                return Err(NotStored::Declined);
            }
            let (bytes, used) = self.blocks.get(victim.index()).copied().unwrap_or_default();
            on_evict(forest.key(victim), self.now.since_ms(used));
            policy.evict(forest, victim, forest.parent(victim));
            self.forest.remove(victim);
            self.free_bytes += bytes;
        }
        match self.forest.insert(key, parent_key) {
            Inserted::New(id) => {
                let length = self.blocks.len().max(id.index() + 1);
                self.blocks.resize(length, Default::default());
                if let Some(block) = self.blocks.get_mut(id.index()) {
                    *block = (info.bytes, self.now);
                }
                self.free_bytes -= info.bytes;
                self.policy.admit(&self.forest, id, &info);
            }
            // The block was orphaned and unreachable; now it has a parent again.
            Inserted::Known(id) => self.policy.touch(&self.forest, id),
        }
        Ok(())
    }
}
