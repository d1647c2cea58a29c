//! A list of missed deletions for each member, which is what a cluster has until its deletion log begins. From then on, a member's list
//! comes before its records in the log, and ends when the member has applied it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_cache::{BlockAddress, BlockKey, UserId};
use ultrakv_wire::{DomainTag, NodeId};

use super::outcome::{Done, Outcome};

/// Maximum missed block deletions listed for all members together. Beyond that, the longest list is dropped and marked as overflowed.
pub(super) const DELETIONS_MAX: usize = 65_536;

/// The key of a deleted block, and that of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedBlock(pub(super) [u8; 32], pub(super) [u8; 32]);

impl From<&BlockAddress> for DeletedBlock {
    fn from(address: &BlockAddress) -> Self {
        Self(*address.key.as_bytes(), *address.run.as_bytes())
    }
}

/// The deletion of all blocks of one user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Erasure {
    pub(super) user: UserId,
    pub(super) domain: Option<DomainTag>,
}

impl Erasure {
    /// The erasure of a user's blocks in one domain, or in all.
    #[must_use]
    pub const fn new(user: UserId, domain: Option<DomainTag>) -> Self {
        Self { user, domain }
    }

    /// The user whose blocks are erased in this domain, if the erasure covers it.
    #[must_use]
    pub fn user_in(&self, domain: DomainTag) -> Option<UserId> {
        let is_covered = self.domain.is_none_or(|own| own == domain);
        (is_covered && self.cleared_domain().is_none()).then_some(self.user)
    }

    /// The user, and the only domain that the erasure covers, if it does not cover all.
    #[must_use]
    pub const fn target(&self) -> ([u8; 16], Option<DomainTag>) {
        (self.user.0, self.domain)
    }
}

/// The deletions that one member missed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedDeletions {
    /// The log index of the last deletion that the member missed.
    pub index: u64,
    is_overflowed: bool,
    blocks: Vec<DeletedBlock>,
}

impl MissedDeletions {
    /// The blocks whose deletion the member missed; `None` if there were too many to list, so that any block may be among them.
    #[must_use]
    pub fn blocks(&self) -> Option<Vec<BlockAddress>> {
        let blocks = self.blocks.iter().map(|block| BlockAddress {
            key: BlockKey::from_bytes(block.0),
            run: BlockKey::from_bytes(block.1),
        });
        (!self.is_overflowed).then(|| blocks.collect())
    }

    /// The number of listed deletions; `None` if there were too many.
    #[must_use]
    pub fn count(&self) -> Option<usize> {
        (!self.is_overflowed).then_some(self.blocks.len())
    }

    /// The erasures among the listed deletions.
    pub fn erasures(&self) -> impl Iterator<Item = Erasure> {
        self.blocks.iter().filter_map(Erasure::of)
    }

    /// The keys of the listed blocks.
    pub(super) fn keys(&self) -> impl Iterator<Item = BlockKey> {
        let blocks = self.blocks.iter().filter(|it| Erasure::of(it).is_none());
        blocks.map(|block| BlockKey::from_bytes(block.0))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deletions(pub(super) BTreeMap<NodeId, MissedDeletions>);

impl Deletions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_valid(&self) -> bool {
        self.0
            .values()
            .map(|missed| missed.blocks.len())
            .sum::<usize>()
            <= DELETIONS_MAX
    }

    pub(super) fn add(
        &mut self,
        nodes: impl Iterator<Item = NodeId>,
        blocks: &[DeletedBlock],
        index: u64,
    ) -> Outcome {
        for node in nodes {
            let missed = self.0.entry(node).or_default();
            missed.index = index;
            if !missed.is_overflowed {
                missed.blocks.extend(blocks);
            }
            while !self.is_valid()
                && let Some(longest) = self.0.values_mut().max_by_key(|missed| missed.blocks.len())
            {
                longest.is_overflowed = true;
                longest.blocks = Vec::new();
            }
        }
        Outcome::Applied(Done::Set)
    }

    /// Records that a member may have missed the deletion of any block.
    pub(super) fn add_unknown(&mut self, node: NodeId, index: u64) {
        let missed = MissedDeletions {
            index,
            is_overflowed: true,
            blocks: Vec::new(),
        };
        self.0.insert(node, missed);
    }

    /// Forgets a member's list of missed deletions, unless it has grown since `index`.
    pub(super) fn confirm(&mut self, node: NodeId, index: u64) -> Outcome {
        if self.0.get(&node).is_none_or(|missed| missed.index > index) {
            return Outcome::Applied(Done::Already);
        }
        self.0.remove(&node);
        Outcome::Applied(Done::Set)
    }
}
