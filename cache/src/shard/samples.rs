//! The [samples](Sample) of a shard's blocks, and the queue of the blocks that were read with less than a full check.
//!
//! Such a block may leave before its turn. Its reader could have damaged bytes, which a late save would store under a valid checksum. So
//! the block's checksum is remembered, and a late save must have the same.

use std::collections::{BTreeMap, VecDeque};

use super::Shard;
use crate::block::BlockHeader;
use crate::codec::Codec;
use crate::effect::Lent;
use crate::event::ReservationId;
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::reservation::Reservation;
use crate::sample::Sample;
use crate::slab::Slab;

/// Capacity of each of the two generations of remembered checksums. Eight GPUs hold about as many blocks.
const DEPARTED_MAX: usize = 1 << 20;

/// The tables grow with their first use, so a node without GPUs has none.
#[derive(Debug, Default)]
pub(super) struct Samples {
    samples: Slab<Option<Sample>>,
    states: Slab<State>,
    /// No block from this id on has a sample or a state.
    end: u32,
    /// Has each id at most once.
    queue: VecDeque<BlockId>,
    /// The checksums of the raw blocks that left while they were due, by a part of their keys: the newer generation and the older.
    departed: [BTreeMap<u64, u64>; 2],
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    /// The id is in the queue, and its block is to be hashed.
    Due,
    /// The id is in the queue, but the block for which it was added is gone.
    Cancelled,
}

impl Samples {
    fn grow_to(&mut self, id: BlockId) {
        self.samples.grow_to(id.0);
        self.states.grow_to(id.0);
        self.end = self.end.max(id.0 + 1);
    }

    pub(super) fn set(&mut self, id: BlockId, sample: Option<Sample>) {
        if sample.is_some() || id.0 < self.end {
            self.grow_to(id);
            self.samples[id.0] = sample;
        }
    }

    pub(super) fn remove(&mut self, id: BlockId, key: &BlockKey, header: &BlockHeader) {
        self.set(id, None);
        if id.0 >= self.end || self.states[id.0] != State::Due {
            return;
        }
        self.states[id.0] = State::Cancelled;
        if header.codec == Codec::Raw {
            let [newer, older] = &mut self.departed;
            if newer.len() == DEPARTED_MAX {
                *older = std::mem::take(newer);
            }
            newer.insert(short_key(key), header.checksum);
        }
    }

    /// Whether a reserved block may be committed. Any other writer has computed the block anew, and ends the doubt.
    pub(super) fn admits(&mut self, reservation: &Reservation) -> bool {
        let block = &reservation.block;
        let key = short_key(&block.key);
        let former = self
            .departed
            .iter()
            .find_map(|checksums| checksums.get(&key));
        if reservation.is_late_save && former.is_some_and(|former| *former != block.header.checksum)
        {
            return false;
        }
        for checksums in &mut self.departed {
            checksums.remove(&key);
        }
        true
    }

    fn make_due(&mut self, id: BlockId) {
        self.grow_to(id);
        if self.states[id.0] == State::Idle {
            self.queue.push_back(id);
        }
        self.states[id.0] = State::Due;
    }

    fn next_due(&mut self) -> Option<BlockId> {
        loop {
            let id = self.queue.pop_front()?;
            if std::mem::take(&mut self.states[id.0]) == State::Due {
                return Some(id);
            }
        }
    }
}

fn short_key(key: &BlockKey) -> u64 {
    key.as_bytes()
        .first_chunk()
        .copied()
        .map_or(0, u64::from_le_bytes)
}

impl Shard {
    /// Says that a reserved block comes from an engine's own cache, which may have loaded it from here.
    pub fn mark_late_save(&mut self, reservation: ReservationId) {
        if let Some(reservation) = self.reservations.get_mut(reservation) {
            reservation.is_late_save = true;
        }
    }

    /// Sets the sample of a reserved block whose pages are filled and hashed. To be called before the commit.
    pub fn seal_sample(&mut self, reservation: ReservationId, sample: Option<Sample>) {
        if let Some(reservation) = self.reservations.get_mut(reservation) {
            reservation.sample = sample;
        }
    }

    /// Sets the sample of a restored block that is about to be recorded as intact.
    pub fn restore_sample(&mut self, key: &BlockKey, sample: Sample) {
        if let Some(id) = self
            .forest
            .find(key)
            .filter(|id| self.unverified.contains(*id))
        {
            self.samples.set(id, Some(sample));
        }
    }

    /// Returns the sample of the block with this key and checksum, and queues the block for [`Self::lend_due`].
    pub fn take_sample(&mut self, key: &BlockKey, checksum: u64) -> Option<Sample> {
        let id = self.find_live(key)?;
        if self.table.records[id.0].header().checksum != checksum {
            return None;
        }
        self.samples.make_due(id);
        self.samples.samples[id.0]
    }

    /// Leases the blocks that have waited longest for a full hash: about `bytes_max`, and at most `blocks_max`.
    pub fn lend_due(&mut self, bytes_max: u64, blocks_max: usize) -> Vec<(BlockKey, Lent)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && batch.len() < blocks_max
            && let Some(id) = self.samples.next_due()
        {
            let Some(lent) = self.lend_one(id, None) else {
                self.samples.make_due(id);
                break;
            };
            bytes += lent.header.payload_bytes;
            batch.push((*self.forest.key(id), lent));
        }
        batch
    }
}
