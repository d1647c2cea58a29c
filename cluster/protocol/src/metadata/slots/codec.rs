//! Encodes the slot map as snapshot pieces, and decodes it from untrusted bytes.
//!
//! ```text
//! piece:   plan u64 · revision u64 · 1 024 records, in order            all little-endian
//! record:  epoch u64 · founded u64 · members u8 · targets u8 · members × (node 16, boot 16) · targets × node 16
//! ```

#![warn(clippy::indexing_slicing)]

use std::sync::Arc;

use bytes::Buf as _;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::super::packed::Packed as _;
use super::totals::SlotTotals;
use super::{CHUNK_SLOTS, COPIES_MAX, SlotRecord, Slots};
use crate::replica::Ownership;
use crate::{Epoch, directory};

/// Slots per piece of the encoded slot map. Even with the maximum replicas and targets, a piece fits in a snapshot chunk.
const PIECE_SLOTS: u16 = 1_024;
/// The number of pieces into which the encoded slot map is cut.
pub(in super::super) const SLOTS_PIECES: u16 = SLOT_COUNT / PIECE_SLOTS;

const HEAD_BYTES: usize = 16;
const RECORD_BYTES_MAX: usize = 18 + COPIES_MAX * (32 + 16);
const _: () = assert!(
    HEAD_BYTES + 1_024 * RECORD_BYTES_MAX <= directory::SNAPSHOT_CHUNK_BYTES_MAX
        && PIECE_SLOTS == 1_024
        && PIECE_SLOTS.is_multiple_of(CHUNK_SLOTS)
        && SLOT_COUNT.is_multiple_of(PIECE_SLOTS)
);

/// Encodes one piece of the slot map, given its number below [`SLOTS_PIECES`].
pub(in super::super) fn piece(slots: &Slots, number: u16) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend(slots.plan.to_le_bytes());
    bytes.extend(slots.revision.to_le_bytes());
    let first = number.saturating_mul(PIECE_SLOTS);
    for slot in first..first.saturating_add(PIECE_SLOTS) {
        let Some(SlotRecord { ownership, targets }) = slots.get(slot) else {
            break;
        };
        bytes.extend(ownership.epoch.0.to_le_bytes());
        bytes.extend(ownership.founded.0.to_le_bytes());
        let counts = [ownership.in_sync.len(), targets.len()];
        bytes.extend(counts.map(|count| u8::try_from(count).debug_unwrap_or(u8::MAX)));
        for member in &ownership.in_sync {
            member.put(&mut bytes);
        }
        for node in targets.iter() {
            node.put(&mut bytes);
        }
    }
    bytes
}

/// Rebuilds the slot map from its pieces, in order.
#[derive(Debug, Default)]
pub(in super::super) struct SlotsRebuild {
    chunks: Vec<Arc<[SlotRecord]>>,
    head: Option<(u64, u64)>,
}

impl SlotsRebuild {
    /// Adds the next piece of the encoded slot map. Returns `false` if it is invalid or surplus.
    pub(in super::super) fn push(&mut self, piece: &[u8]) -> bool {
        !self.is_complete() && self.read(piece).is_some()
    }

    fn read(&mut self, mut piece: &[u8]) -> Option<()> {
        let head = (piece.try_get_u64_le().ok()?, piece.try_get_u64_le().ok()?);
        if *self.head.get_or_insert(head) != head {
            return None;
        }
        for _ in 0..PIECE_SLOTS / CHUNK_SLOTS {
            let records = (0..CHUNK_SLOTS).map(|_| record(&mut piece));
            let chunk: Option<Arc<[SlotRecord]>> = records.collect();
            self.chunks.push(chunk?);
        }
        piece.is_empty().then_some(())
    }

    fn is_complete(&self) -> bool {
        self.chunks.len() == usize::from(super::CHUNKS)
    }

    /// Returns the rebuilt slot map, once all its pieces are in.
    pub(in super::super) fn finish(self) -> Option<Slots> {
        let (plan, revision) = self.head.filter(|_| self.is_complete())?;
        Some(Slots {
            totals: SlotTotals::of(self.chunks.iter().flat_map(|chunk| chunk.iter())),
            chunks: self.chunks,
            plan,
            revision,
        })
    }
}

fn record(from: &mut &[u8]) -> Option<SlotRecord> {
    let epoch = from.try_get_u64_le().ok()?;
    let founded = from.try_get_u64_le().ok()?;
    let members = usize::from(from.try_get_u8().ok()?);
    let targets = usize::from(from.try_get_u8().ok()?);
    if members > COPIES_MAX || targets > COPIES_MAX {
        return None;
    }
    let mut id = || from.try_get_u128_le().ok();
    let mut in_sync = Vec::with_capacity(members);
    for _ in 0..members {
        in_sync.push(Incarnation {
            node: NodeId::from_u128(id()?),
            boot: BootId::from_u128(id()?),
        });
    }
    let targets = (0..targets).map(|_| id().map(NodeId::from_u128));
    Some(SlotRecord {
        targets: targets.collect::<Option<_>>()?,
        ownership: Ownership {
            epoch: Epoch(epoch),
            founded: Epoch(founded),
            in_sync,
        },
    })
}
