//! The blocks that a restore has stored, so that each later one can be placed with its chain. They take about 200 bytes each.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use ultrakv_actors::BlockPut;
use ultrakv_cache::{BlockAddress, BlockKey};

use crate::block::ChainWriter;

#[derive(Default)]
pub(super) struct Lineage(Mutex<BTreeMap<BlockKey, Restored>>);

struct Restored {
    address: BlockAddress,
    /// Its parent, if that was restored before it.
    parent: Option<BlockKey>,
    /// The number of its restored ancestors.
    depth: usize,
    /// The writer that stored it, until its first child takes it.
    writer: Option<Box<ChainWriter>>,
}

impl Lineage {
    pub(super) fn add(&self, put: &BlockPut, writer: Option<ChainWriter>) {
        let mut blocks = self.0.lock();
        let parent = put.parent.and_then(|parent| blocks.get(&parent));
        let block = Restored {
            address: put.address,
            parent: parent.map(|parent| parent.address.key),
            depth: parent.map_or(0, |parent| parent.depth + 1),
            writer: writer.map(Box::new),
        };
        blocks.entry(put.address.key).or_insert(block);
    }

    /// The writer of a block's parent, if the block is its first child and fits the same node.
    pub(super) fn take_writer(&self, put: &BlockPut) -> Option<ChainWriter> {
        let mut blocks = self.0.lock();
        let parent = blocks.get_mut(&put.parent?)?;
        let writer = *parent.writer.take()?;
        (parent.depth + 1 < writer.end()).then_some(writer)
    }

    /// A block's restored ancestors, from the first on, and then the block.
    pub(super) fn chain_to(&self, put: &BlockPut) -> Vec<BlockAddress> {
        let blocks = self.0.lock();
        let find = |key: Option<BlockKey>| blocks.get(&key?);
        let ancestors = std::iter::successors(find(put.parent), |block| find(block.parent));
        let mut chain = vec![put.address];
        chain.extend(ancestors.map(|block| block.address));
        chain.reverse();
        chain
    }
}
