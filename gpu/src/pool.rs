//! The bookkeeping of a GPU's own memory: chunks from the driver, handed out in runs of pages.

use std::collections::BTreeMap;

use crate::GpuError;
use crate::memory::Piece;

/// The unit in which buffers are allocated and charged.
pub const PAGE_BYTES: u64 = 4096;
/// The unit in which memory is taken from the driver. It is not given back while the GPU is open.
pub const CHUNK_BYTES: u64 = 64 << 20;
/// The most free ranges of pages that are searched for one that holds a whole buffer, before the buffer is split over several.
const SEARCH_MAX: usize = 64;

pub(crate) enum Taken {
    Pages(Vec<Piece>),
    /// The pool has too few free pages: a chunk of this many bytes must first be allocated from the driver and added.
    Needs(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Pool {
    pub(crate) budget: u64,
    pub(crate) held: u64,
    pub(crate) used: u64,
    /// The free ranges of GPU pages, by address.
    free: BTreeMap<u64, Piece>,
}

impl Pool {
    pub(crate) fn new(budget: u64) -> Self {
        Self {
            budget: budget - budget % PAGE_BYTES,
            ..Self::default()
        }
    }

    pub(crate) fn take(&mut self, len: u64) -> Result<Taken, GpuError> {
        let mut wanted = len
            .checked_next_multiple_of(PAGE_BYTES)
            .filter(|bytes| *bytes <= self.budget - self.used)
            .ok_or(GpuError::Full)?;
        if wanted > self.held - self.used {
            return Ok(Taken::Needs(CHUNK_BYTES.min(self.budget - self.held)));
        }
        self.used += wanted;
        let mut pieces = Vec::new();
        let mut runs = self.free.values().take(SEARCH_MAX);
        let first = runs
            .find(|run| run.len >= wanted)
            .map_or(0, |run| run.address);
        while wanted > 0
            && let Some((_, &(mut run))) = self.free.range(first..).next()
        {
            self.free.remove(&run.address);
            let piece = run.split_front(wanted);
            if run.len > 0 {
                self.free.insert(run.address, run);
            }
            wanted -= piece.len;
            pieces.push(piece);
        }
        Ok(Taken::Pages(pieces))
    }

    pub(crate) fn add_chunk(&mut self, address: u64, len: u64) {
        self.held += len;
        self.free.insert(address, Piece::whole(address, len));
    }

    pub(crate) fn give_back(&mut self, mut run: Piece) {
        self.used -= run.len;
        if let Some((_, &(mut before))) = self.free.range(..run.address).next_back()
            && before.absorb(run)
        {
            run = before;
        }
        if let Some(&after) = self.free.get(&(run.address + run.len))
            && run.absorb(after)
        {
            self.free.remove(&after.address);
        }
        self.free.insert(run.address, run);
    }
}
