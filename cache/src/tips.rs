//! Tracks chains as they are written, to link each block to its nearest ancestor on the same node.
//!
//! Each node evicts independently, leaves first. A block whose parent is elsewhere would be a local root, so the head of
//! a long chain, being older than its tail, would be evicted first. Once linked, a block is evicted before its ancestor.

use std::collections::BTreeMap;

use crate::key::BlockKey;

/// The most ends of chains being written that one generation remembers. Two generations are kept; a chain that has been dropped is linked
/// by direct parents only.
const TIPS_MAX: usize = 2_048;

/// The state of a chain being written, up to one of its blocks.
#[derive(Clone, Debug)]
pub struct Tip<P> {
    /// The chain's deepest block at each location (shard or node).
    deepest: Vec<(P, BlockKey)>,
    /// The chain's last block, if that was not stored.
    missing: Option<BlockKey>,
}

impl<P> Default for Tip<P> {
    fn default() -> Self {
        Self {
            deepest: Vec::new(),
            missing: None,
        }
    }
}

impl<P: PartialEq> Tip<P> {
    /// Returns the block that the next one stored at `location` should be linked to. If that block is absent, no prefix match
    /// reaches the next one.
    pub fn ancestor(&self, location: &P) -> Option<BlockKey> {
        let deepest = self.deepest.iter().find(|(at, _)| at == location);
        self.missing.or(deepest.map(|(_, key)| *key))
    }

    /// Whether the chain's last block was not stored.
    pub const fn is_broken(&self) -> bool {
        self.missing.is_some()
    }

    /// Appends a block to the chain, which is stored in `location` or nowhere.
    pub fn push(&mut self, key: BlockKey, location: Option<P>) {
        self.missing = location.is_none().then_some(key);
        if let Some(location) = location {
            self.deepest.retain(|(at, _)| *at != location);
            self.deepest.push((location, key));
        }
    }
}

/// The ends of the chains that were written last.
#[derive(Debug)]
pub struct Tips<P> {
    young: BTreeMap<BlockKey, Tip<P>>,
    old: BTreeMap<BlockKey, Tip<P>>,
}

impl<P> Default for Tips<P> {
    fn default() -> Self {
        Self {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
        }
    }
}

impl<P> Tips<P> {
    /// Removes and returns the chain that ends with `parent`; an empty one if there is none.
    pub fn take(&mut self, parent: Option<BlockKey>) -> Tip<P> {
        let tip = parent.and_then(|key| self.young.remove(&key).or_else(|| self.old.remove(&key)));
        tip.unwrap_or_default()
    }

    /// Remembers the chain that ends with `key`.
    pub fn insert(&mut self, key: BlockKey, tip: Tip<P>) {
        if self.young.len() >= TIPS_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, tip);
    }
}
