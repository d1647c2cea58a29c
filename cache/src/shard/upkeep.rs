//! Block maintenance: pins, removal, purges and expiry.

use super::Shard;
use crate::effect::{Effect, PinOutcome};
use crate::event::{ArenaId, Pin, Ticket};
use crate::forest::BlockId;
use crate::key::BlockKey;

/// Blocks that a purge scans before it responds. The rest are already invisible, and later ticks remove them.
const PURGE_STEP: u32 = 65_536;

impl Shard {
    pub(super) fn pin(&mut self, key: &BlockKey, pin: Pin) -> PinOutcome {
        let Some(id) = self.find_live(key) else {
            return PinOutcome::Absent;
        };
        let before = self.table.records[id.0].pin();
        if before == pin {
            return PinOutcome::Done;
        }
        let bytes = self.bytes_of(&self.table.extents(id, self.config.page_bytes));
        if pin == Pin::Hard {
            let pin_bytes = self.usage.pin_bytes.saturating_add(bytes);
            if pin_bytes > self.budget.pin_bytes_max {
                return PinOutcome::QuotaFull;
            }
            self.usage.pin_bytes = pin_bytes;
        }
        if before == Pin::Hard {
            self.usage.pin_bytes -= bytes;
        }
        self.table.records[id.0].set_pin(pin);
        self.apply_pin_rank(id, pin);
        PinOutcome::Done
    }

    pub(super) fn remove(&mut self, keys: &[BlockKey]) -> u32 {
        let mut removed = 0;
        for key in keys {
            if let Some(id) = self.find_live(key) {
                self.drop_block(id, false);
                removed += 1;
            }
        }
        removed
    }

    pub(super) fn purge(&mut self, ticket: Ticket, arena: ArenaId) -> Effect {
        let mut blocks = 0;
        if let Some(slot) = self.regions.slot(arena) {
            self.reservations.invalidate_arena(slot);
            if let Some(region) = self.regions.get_mut(slot)
                && !region.is_purging
            {
                blocks = region.blocks;
                if blocks == 0 {
                    region.is_retired = true;
                    self.retired.push(slot);
                } else {
                    region.is_purging = true;
                    self.purging += 1;
                }
            }
            self.sweep(PURGE_STEP);
        }
        Effect::Purged { ticket, blocks }
    }

    /// Scans the next `steps` blocks, and drops those that have expired or whose domain is being purged.
    pub(super) fn sweep(&mut self, steps: u32) {
        let slots = self.forest.slots();
        for _ in 0..steps.min(slots) {
            if self.timed_blocks == 0 && self.purging == 0 {
                return;
            }
            let id = BlockId(self.sweep_at);
            self.sweep_at = if self.sweep_at + 1 < slots {
                self.sweep_at + 1
            } else {
                0
            };
            let record = &self.table.records[id.0];
            if record.is_stored() && self.regions[record.arena].is_purging {
                self.drop_block(id, false);
            } else {
                self.drop_expired(id);
            }
        }
    }

    /// Drops an expired block, and then each expired ancestor that becomes a leaf. No block outlives the parent it was stored
    /// under, so an expired block's descendants are expired too, and removing leaves reaches all of them without shortening a
    /// forest proof. The exception is a block that was stored again while its old children remained. No proof passes through it, so
    /// it is dropped at once.
    fn drop_expired(&mut self, id: BlockId) {
        let mut next = Some(id);
        while let Some(id) = next.take() {
            let record = &self.table.records[id.0];
            if record.is_stored()
                && record.expires() <= self.now
                && (self.forest.is_leaf(id) || self.forest.is_severed(id))
            {
                next = self.forest.parent(id);
                self.drop_block(id, false);
                self.counters.expired += 1;
            }
        }
    }
}
