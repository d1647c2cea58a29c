//! Block deletions that members missed while they were down. A member applies its own before it serves from its disk again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_cache::{BlockAddress, BlockKey, UserId};
use ultrakv_wire::{DomainTag, NodeId};

use super::outcome::{Done, Outcome};

/// Maximum missed block deletions listed for all members together. Beyond that, the longest list is dropped and marked as overflowed.
pub const DELETIONS_MAX: usize = 65_536;

/// The key of a deleted block, and that of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedBlock(pub(super) [u8; 32], pub(super) [u8; 32]);

impl DeletedBlock {
    /// Packs another kind of record. Its first field is a text with which no real key begins.
    pub(super) fn from_fields(fields: [[u8; 16]; 4]) -> Self {
        let mut keys = [[0; 32]; 2];
        keys.as_flattened_mut()
            .copy_from_slice(fields.as_flattened());
        let [key, run] = keys;
        Self(key, run)
    }
}

impl From<&BlockAddress> for DeletedBlock {
    fn from(address: &BlockAddress) -> Self {
        Self(*address.key.as_bytes(), *address.run.as_bytes())
    }
}

/// The first half of the key of a [`DeletedBlock`] that stands for an [`Erasure`].
const ERASURE: [u8; 16] = *b"UltraKV erase v1";
/// Stands for all users, and for the blocks of none, in an erasure.
const EVERYONE: UserId = UserId(*b"UltraKV clear v1");
/// Stands for all domains in an erasure.
const ALL_DOMAINS: [u8; 16] = [0; 16];

/// The deletion of all blocks of one user, from [`super::ERASURES_SINCE`] on. It is listed as a block that every member has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Erasure {
    user: UserId,
    domain: Option<DomainTag>,
}

impl Erasure {
    /// The erasure of a user's blocks in one domain, or in all.
    #[must_use]
    pub const fn new(user: UserId, domain: Option<DomainTag>) -> Self {
        Self { user, domain }
    }

    /// The deletion of a domain's blocks and cached entries, from [`super::KEPT_WORK_SINCE`] on.
    #[must_use]
    pub const fn clearing(domain: DomainTag) -> Self {
        Self::new(EVERYONE, Some(domain))
    }

    /// The domain, if this was made by [`Self::clearing`].
    #[must_use]
    pub fn cleared_domain(&self) -> Option<DomainTag> {
        self.domain.filter(|_| self.user == EVERYONE)
    }

    /// The user whose blocks are erased in this domain, if the erasure covers it.
    #[must_use]
    pub fn user_in(&self, domain: DomainTag) -> Option<UserId> {
        let is_covered = self.domain.is_none_or(|own| own == domain);
        (is_covered && self.user != EVERYONE).then_some(self.user)
    }

    fn of(DeletedBlock(key, run): &DeletedBlock) -> Option<Self> {
        let user = key.strip_prefix(&ERASURE)?.first_chunk()?;
        let domain = run.first_chunk().filter(|tag| **tag != ALL_DOMAINS);
        Some(Self::new(UserId(*user), domain.copied().map(DomainTag)))
    }
}

impl From<&Erasure> for DeletedBlock {
    fn from(erasure: &Erasure) -> Self {
        let domain = erasure.domain.map_or(ALL_DOMAINS, |tag| tag.0);
        Self::from_fields([ERASURE, erasure.user.0, domain, [0; 16]])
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

    /// The deletions after the first `count`. The list only grows until it is confirmed or overflows.
    #[must_use]
    pub fn after(&self, count: usize) -> Self {
        Self {
            blocks: self.blocks.iter().skip(count).copied().collect(),
            ..*self
        }
    }

    /// The erasures among the listed deletions.
    pub fn erasures(&self) -> impl Iterator<Item = Erasure> {
        self.blocks.iter().filter_map(Erasure::of)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erasure_keeps_its_golden_bytes() {
        for (domain, tag) in [(None, 0), (Some(DomainTag([2; 16])), 2)] {
            let erasure = Erasure::new(UserId([1; 16]), domain);
            let block = DeletedBlock::from(&erasure);
            let golden = [*b"UltraKV erase v1", [1; 16], [tag; 16], [0; 16]];
            assert_eq!([block.0, block.1].concat(), golden.concat());
            assert_eq!(Erasure::of(&block), Some(erasure));
            let other = erasure.user_in(DomainTag([3; 16]));
            assert_eq!(other.is_some(), domain.is_none());
        }
    }

    #[test]
    fn a_clearing_keeps_its_golden_bytes_and_names_no_user() {
        let tag = DomainTag([7; 16]);
        let listed = DeletedBlock::from(&Erasure::clearing(tag));
        assert_eq!(
            [listed.0, listed.1].as_flattened(),
            include_bytes!("../../golden/clearing-v1")
        );
        let read = Erasure::of(&listed).unwrap();
        assert_eq!(
            (read.cleared_domain(), read.user_in(tag)),
            (Some(tag), None)
        );
    }
}
