//! Block deletions that members missed while they were down. A member applies its own before it serves from its disk again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::NodeId;

use super::outcome::{Done, Outcome};

/// Maximum missed block deletions listed for all members together. Beyond that, the longest list is dropped and marked as overflowed.
pub const DELETIONS_MAX: usize = 65_536;

/// The key of a deleted block, and that of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedBlock([u8; 32], [u8; 32]);

impl From<&BlockAddress> for DeletedBlock {
    fn from(address: &BlockAddress) -> Self {
        Self(*address.key.as_bytes(), *address.run.as_bytes())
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
                (longest.is_overflowed, longest.blocks) = (true, Vec::new());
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
