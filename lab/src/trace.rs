//! Traces: requests as chains of blocks.

mod read;
mod table;
mod write;

#[cfg(test)]
pub(crate) use read::OURS_BEGINS;
pub use read::{Format, TraceError, read};
pub use write::write;

use ultrakv_cache::BlockKey;

/// A request: the chain of blocks that its prompt covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Milliseconds since the trace began.
    pub at_ms: u64,
    /// The numbers of the request's blocks in [`Trace::keys`], root first.
    pub blocks: Vec<u32>,
}

/// Requests in the order of their arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The trace's name in reports.
    pub name: String,
    /// Tokens of a block.
    pub block_tokens: u32,
    /// The trace's requests.
    pub requests: Vec<Request>,
    /// The key of each block, indexed by the block's number. Two requests with the same block number share the whole prefix up to it.
    pub keys: Vec<BlockKey>,
}

impl Trace {
    /// An empty trace.
    pub fn new(name: impl Into<String>, block_tokens: u32) -> Self {
        Self {
            name: name.into(),
            block_tokens,
            ..Self::default()
        }
    }

    /// Adds a new block, and returns its number.
    pub(crate) fn add_block(&mut self) -> u32 {
        let number = u32::try_from(self.keys.len()).unwrap_or(u32::MAX);
        self.keys.push(BlockKey::pseudorandom(number.into()));
        number
    }

    /// Removes blocks that no request uses, and renumbers the others in order of first use.
    pub(crate) fn keep_used(&mut self) {
        let old = std::mem::take(&mut self.keys);
        let mut numbers: Vec<Option<u32>> = vec![None; old.len()];
        let mut requests = std::mem::take(&mut self.requests);
        for block in requests.iter_mut().flat_map(|request| &mut request.blocks) {
            let slot = usize::try_from(*block)
                .ok()
                .and_then(|block| numbers.get_mut(block));
            if let Some(slot) = slot {
                *block = *slot.get_or_insert_with(|| self.add_block());
            }
        }
        self.requests = requests;
    }

    /// Returns the number of distinct blocks.
    pub(crate) const fn unique_blocks(&self) -> usize {
        self.keys.len()
    }

    /// Returns the number of block accesses of all requests.
    pub(crate) fn touches(&self) -> usize {
        self.requests
            .iter()
            .map(|request| request.blocks.len())
            .sum()
    }

    /// Returns the capacity in blocks that holds `share` of the distinct blocks; at least one.
    pub fn capacity(&self, share: f64) -> usize {
        crate::replay::whole(crate::replay::ratio(self.unique_blocks(), 1) * share).max(1)
    }
}
