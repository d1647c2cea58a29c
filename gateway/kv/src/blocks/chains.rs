//! The chains of named blocks that clients are writing, so that a block finds the writer of its parent.

use std::collections::BTreeMap;

use ultrakv_actors::clock::Now;
use ultrakv_cache::BlockKey;
use ultrakv_cluster::block::ChainWriter;

/// The most chains that are kept. A further one is placed anew for each block.
const CHAINS_MAX: usize = 4_096;
/// How long a chain keeps its nodes. It is then placed again, by the present members and loads.
const OPEN_MS: u64 = 1_000;

/// A chain that is being written.
pub(super) struct OpenChain {
    /// `None` if the chain's last block was declined, which makes its successors useless.
    pub(super) writer: Option<ChainWriter>,
    pub(super) since: Now,
}

impl OpenChain {
    fn is_open(&self, now: Now) -> bool {
        now.since_ms(self.since) < OPEN_MS && self.writer.as_ref().is_none_or(|it| it.room() > 0)
    }
}

/// The chains by their last blocks.
#[derive(Default)]
pub(crate) struct OpenChains {
    chains: BTreeMap<BlockKey, OpenChain>,
    swept: Now,
}

impl OpenChains {
    pub(super) fn take(&mut self, last: &BlockKey, now: Now) -> Option<OpenChain> {
        self.chains.remove(last).filter(|chain| chain.is_open(now))
    }

    pub(super) fn insert(&mut self, last: BlockKey, chain: OpenChain, now: Now) {
        if now.since_ms(self.swept) >= OPEN_MS {
            self.swept = now;
            self.chains.retain(|_, chain| chain.is_open(now));
        }
        if self.chains.len() < CHAINS_MAX {
            self.chains.insert(last, chain);
        }
    }
}
