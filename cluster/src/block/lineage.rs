//! Orders blocks for copying with parents before children, because the receiver links them only in that order.
//!
//! A shard lists its blocks by number, and numbers are reused, so a child can be on an earlier page of the listing than its
//! parent.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_cache::{BlockKey, Listed};

/// Blocks of one shard that wait until all of it was listed, those nearest to the root first.
#[derive(Debug, Default)]
pub(super) struct Waiting(BTreeMap<(u16, BlockKey), Listed>);

impl Waiting {
    /// Takes the blocks out of a page that are to be copied and whose run does not lead to them within it; answers the others.
    pub(super) fn sift(
        &mut self,
        page: Vec<Listed>,
        is_to_copy: impl Fn(&Listed) -> bool,
    ) -> Vec<Listed> {
        let mut passed = BTreeSet::new();
        let mut page = by_depth(page);
        page.retain(|listed| {
            let before = listed.parent.filter(|_| listed.run != Some(listed.key));
            let waits =
                before.is_some_and(|parent| !passed.contains(&parent)) && is_to_copy(listed);
            if waits {
                self.0.insert((listed.depth, listed.key), *listed);
            } else {
                passed.insert(listed.key);
            }
            !waits
        });
        page
    }

    /// The next ones. They stay until they are [done](Self::done), so that a mover that dies meanwhile misses none.
    pub(super) fn first(&self, blocks_max: u32) -> Vec<Listed> {
        let first = self.0.values().zip(0..blocks_max);
        by_depth(first.map(|(listed, _)| *listed).collect())
    }

    pub(super) fn done(&mut self, blocks: &[Listed]) {
        for listed in blocks {
            self.0.remove(&(listed.depth, listed.key));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Blocks in an order in which parents come before their children.
fn by_depth(mut blocks: Vec<Listed>) -> Vec<Listed> {
    let parents: BTreeMap<BlockKey, Option<BlockKey>> = blocks
        .iter()
        .map(|listed| (listed.key, listed.parent))
        .collect();
    let depth = |listed: &Listed| {
        let (mut depth, mut at) = (0, listed.parent);
        // At most as deep as there are blocks, whatever rings invented parents make.
        while let Some(parent) = at.and_then(|key| parents.get(&key)) {
            depth += 1;
            at = *parent;
            if depth > parents.len() {
                break;
            }
        }
        depth
    };
    blocks.sort_by_cached_key(depth);
    blocks
}
