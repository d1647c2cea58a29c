//! Re-encoding of stored blocks: selects the blocks worth shrinking, and swaps their pages for those of the new encoding.
//!
//! ```text
//! Evict ──▶ leased for re-encoding ───▶ Recast ──▶ pages for the new form ──Commit──▶ the block uses them; current readers keep
//!                   │                      │ no space                                 the old pages until the last one is done
//!                   └─────── KeepRaw ◀─────┘
//! ```

use ultrakv_base::to_u64;

use super::{Remains, Shard, rank_of};
use crate::arena::Extents;
use crate::block::BlockHeader;
use crate::codec::Codec;
use crate::effect::{Effect, PutRefusal, Shrinkable};
use crate::event::{ContractId, Pin, Recast, ReservationId, ReserveBlock, Retain, Ticket};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::lease::AllocationId;
use crate::policy::price::as_f32;
use crate::record::NewRecord;
use crate::reservation::Reservation;
use crate::shard::capacity::Need;
use crate::time::Now;

/// Assumed fraction of a raw block's bytes that re-encoding saves: what the lossless codecs save on 16-bit values.
const SAVED_SHARE: f32 = 0.25;

/// Blocks inspected per victim. About one in this many of the blocks worth shrinking is not found before others are evicted.
const SHRINK_SCAN_MAX: u32 = 128;

impl Shard {
    /// Stops shrinking the blocks of one quality contract.
    pub const fn suspend_contract(&mut self, contract_id: ContractId) {
        self.suspended_contract = contract_id;
    }

    /// Returns the loss per freed byte from shrinking a block, relative to evicting it: decoding time against recompute time.
    /// `None` if the block may not be shrunk, or evicting it loses less.
    pub(super) fn shrink_loss(&self, id: BlockId) -> Option<f32> {
        let cost_a_byte = self.shrink_cost?;
        let record = &self.table.records[id.0];
        if !record.is_stored()
            || record.contract_id() == ContractId::NONE
            || record.contract_id() == self.suspended_contract
            || record.pin() == Pin::Hard
        {
            return None;
        }
        let header = record.header();
        if header.codec != Codec::Raw || !header.is_exact() || self.pages(header.payload_bytes) < 2
        {
            return None;
        }
        let decoding = cost_a_byte * as_f32(header.payload_bytes);
        Some(decoding / (self.info_of(id).cost * SAVED_SHARE)).filter(|loss| *loss < 1.0)
    }

    /// Leases blocks for which shrinking loses no more per freed byte than evicting `victim`. A clock hand scans all blocks for
    /// them. Shrinking the victim itself would not help, since it would be evicted next anyway.
    pub(super) fn lend_to_shrink(&mut self, victim: BlockId, blocks_max: u32) -> Vec<Shrinkable> {
        let mut found = Vec::new();
        let order = self.order_of(victim);
        let Some(victim_saving) = self.policy(order).expected_value(victim) else {
            return found;
        };
        let slots = self.forest.slots();
        for _ in 0..SHRINK_SCAN_MAX.min(slots) {
            if to_u64(found.len()) >= u64::from(blocks_max) {
                break;
            }
            self.shrink_at = (self.shrink_at + 1) % slots;
            let id = BlockId(self.shrink_at);
            if let Some(loss) = self.shrink_loss(id)
                && self.may_be_recast(id)
                && self.order_of(id) == order
                && let Some(saving) = self.policy(order).expected_value(id)
                && saving * f64::from(loss) <= victim_saving
                && let Some(lent) = self.lend_one(id, None)
            {
                found.push(Shrinkable {
                    key: *self.forest.key(id),
                    is_first: self.forest.depth(id) == 0,
                    leeway: self.table.records[id.0].contract_id(),
                    lent,
                });
            }
        }
        found
    }

    pub(super) fn recast(&mut self, ticket: Ticket, recast: &Recast, effects: &mut Vec<Effect>) {
        let opened = self.open_recast(recast);
        self.discard_excess(effects); // Before the writer fills the new pages.
        effects.push(match opened {
            Some((reservation, arena, extents)) => Effect::Reserved {
                ticket,
                reservation,
                arena: self.regions[arena].id,
                extents,
            },
            None => Effect::NotAdmitted { ticket },
        });
    }

    fn open_recast(&mut self, recast: &Recast) -> Option<(ReservationId, u16, Extents)> {
        let Recast { key, header, term } = recast;
        let id = self.find_live(key)?;
        let record = &self.table.records[id.0];
        let arena = record.arena;
        if !may_become(&record.header(), header)
            || to_u64(self.reservations.len()) >= u64::from(self.config.reservations_max)
        {
            return None;
        }
        let pages = u32::try_from(self.pages(header.payload_bytes)).ok()?;
        let need = Need {
            bytes: u64::from(pages) * u64::from(self.config.page_bytes),
            tokens: u64::from(header.tokens),
            blocks: 1,
        };
        let is_move = record.header() == *header;
        let may_copy = if is_move && self.is_stranded(id) {
            // A domain at its quota could otherwise keep memory from being released.
            self.fits(&need)
        } else {
            // Any other move only helps if the new pages are contiguous.
            let is_of_use = !is_move || self.regions.pool(arena).has_range(pages);
            is_of_use && self.has_space_for_copy(arena, &need)
        };
        if !may_copy {
            return None;
        }
        let domain = self.regions[arena].id;
        let part = self.regions.pool(arena).part_of(record.first());
        let extents = self.allocate(arena, pages, part)?;
        self.usage.bytes += need.bytes;
        self.usage.tokens += need.tokens;
        self.usage.blocks += need.blocks;
        if let Some(region) = self.regions.get_mut(arena) {
            region.tokens += need.tokens;
        }
        let block = ReserveBlock {
            key: *key,
            run: *key,
            parent: None,
            depth: 0,
            arena: domain,
            header: *header,
            retain: Retain::default(),
            term: *term,
        };
        let reservation = Reservation {
            block,
            arena,
            extents: extents.clone(),
            is_recast: true,
            is_invalidated: false,
            is_late_save: false,
            sample: None,
            until: self.until(*term),
        };
        Some((self.reservations.open(reservation), arena, extents))
    }

    /// Whether a block has no readers, and there is space for a second copy.
    pub(super) fn may_be_recast(&self, id: BlockId) -> bool {
        let record = &self.table.records[id.0];
        let need = Need {
            bytes: self.bytes_of(&self.table.extents(id, self.config.page_bytes)),
            tokens: u64::from(record.tokens()),
            blocks: 1,
        };
        record.leases == 0 && self.is_live(id) && self.has_space_for_copy(record.arena, &need)
    }

    /// Whether there is space for a second encoding of a block. Both exist for a while, which must exceed neither the shard's
    /// limits nor the domain's quota.
    fn has_space_for_copy(&self, arena: u16, need: &Need) -> bool {
        let domain = self.regions[arena].id;
        self.fits(need) && !self.exceeds_quota(domain, need.bytes, need.tokens)
    }

    /// Switches a block to its new pages, if it is still present and the new encoding is still allowed.
    pub(super) fn commit_recast(&mut self, ticket: Ticket, reservation: &Reservation) -> Effect {
        let header = &reservation.block.header;
        let found = self.find_live(&reservation.block.key).filter(|id| {
            let record = &self.table.records[id.0];
            record.arena == reservation.arena && may_become(&record.header(), header)
        });
        let Some(id) = found else {
            self.free_reservation(reservation);
            return Effect::Refused {
                ticket,
                why: PutRefusal::Gone,
            };
        };
        let old_bytes = self.bytes_of(&self.table.extents(id, self.config.page_bytes));
        let new_bytes = self.bytes_of(&reservation.extents);
        self.exchange(id, reservation);
        if new_bytes < old_bytes {
            self.counters.shrunk += 1;
            self.counters.shrunk_bytes += old_bytes - new_bytes;
        }
        Effect::Stored { ticket }
    }

    /// Replaces a block's pages. Current leases keep the old ones.
    fn exchange(&mut self, id: BlockId, reservation: &Reservation) {
        let former = self.table.records[id.0];
        let extents = self.table.extents(id, self.config.page_bytes);
        let pin = former.pin();
        let header = &reservation.block.header;
        let expires = former.expires();
        self.table.clear(id);
        let new = NewRecord {
            header,
            extents: &reservation.extents,
            arena: former.arena,
            pin,
            expires: (expires < Now(u64::MAX)).then_some(expires),
            slot: former.slot,
            is_head: former.is_head(),
            contract_id: former.contract_id(),
        };
        self.table.put(id, &new);
        self.samples.set(id, reservation.sample);
        self.payload_bytes -= former.header().payload_bytes;
        self.payload_bytes += header.payload_bytes;
        if pin == Pin::Hard {
            self.usage.pin_bytes -= self.bytes_of(&extents);
            self.usage.pin_bytes += self.bytes_of(&reservation.extents);
        }
        if former.leases > 0 {
            let allocation = AllocationId {
                arena: former.arena,
                first: former.first(),
            };
            let remains = Remains {
                extents,
                tokens: former.tokens(),
                leases: u32::from(former.leases),
            };
            self.remains.insert(allocation, remains);
            if pin != Pin::Hard {
                self.notify_policies(id, |policy, _| policy.resume(id, rank_of(pin)));
            }
        } else {
            self.free(former.arena, &extents, former.tokens());
        }
        let info = self.info_of(id);
        self.notify_policies(id, |policy, _| policy.update_info(id, &info));
        if self.config.tells_changes && header.codec != former.header().codec {
            self.changes.push(Effect::Recast {
                key: reservation.block.key,
                slot: former.slot,
                codec: header.codec,
            });
        }
    }

    /// Marks a block that could not be shrunk, so that it is not tried again. Otherwise it would block eviction for as long as it
    /// is present.
    pub(super) fn keep_raw(&mut self, key: &BlockKey) {
        if let Some(id) = self.find_live(key) {
            self.table.records[id.0].clear_contract();
        }
    }
}

/// Whether a block may be re-encoded from `from` to `to`: with the same values or coarser ones. Lossy data is never relabelled as
/// more precise.
fn may_become(from: &BlockHeader, to: &BlockHeader) -> bool {
    let is_same = from == to;
    let is_coarser = from.codec.may_become(to.codec) && to.error_max >= from.error_max;
    (is_same || is_coarser)
        && (from.layout, from.tokens) == (to.layout, to.tokens)
        && to.is_consistent()
}
