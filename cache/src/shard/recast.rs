//! Re-encoding of stored blocks: selects the blocks worth shrinking, and swaps their pages for those of the new encoding.
//!
//! ```text
//! Evict ──▶ leased for re-encoding ───▶ Recast ──▶ pages for the new form ──Commit──▶ the block uses them; current readers keep
//!                   │                      │ no space                                 the old pages until the last one is done
//!                   └─────── KeepRaw ◀─────┘
//! ```

use super::{Remains, Shard, count, rank_of};
use crate::arena::Extents;
use crate::block::BlockHeader;
use crate::codec::Codec;
use crate::effect::{Effect, PutRefusal, Shrinkable};
use crate::event::{Leeway, Pin, Recast, ReservationId, ReserveBlock, Retain, Ticket};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::lease::Holding;
use crate::policy::price::as_f32;
use crate::record::NewRecord;
use crate::reservation::Reservation;
use crate::shard::room::Need;
use crate::time::Now;

/// The part of its bytes that a raw block is taken to save before it was tried: what the exact rungs save of 16-bit numbers.
const SAVED_SHARE: f32 = 0.25;

/// Blocks that are looked at for each victim. Of those worth making smaller, about one in so many is not found before others go.
const SHRINK_LOOKS: u32 = 128;

impl Shard {
    /// What a block loses for each byte freed when it is made smaller, as a part of what it would lose by going: the time for decoding
    /// it against that for computing it again. `None` unless it may be made smaller, and that is the lesser loss.
    pub(super) fn shrink_loss(&self, id: BlockId) -> Option<f32> {
        let cost_a_byte = self.shrink_cost?;
        let record = &self.table.records[id.0];
        if !record.is_stored() || record.leeway() == Leeway::NONE || record.pin() == Pin::Hard {
            return None;
        }
        let header = record.header();
        if header.codec != Codec::Raw || !header.is_exact() || self.pages(header.payload_bytes) < 2
        {
            return None;
        }
        let decoding = cost_a_byte * as_f32(header.payload_bytes);
        Some(decoding / (self.facts_of(id).cost * SAVED_SHARE)).filter(|loss| *loss < 1.0)
    }

    /// Lends blocks that lose no more for each byte freed by being made smaller than `victim` does by going. A hand goes round all
    /// blocks for them: the victim itself would be the next one again, smaller, and room is gained only by those that stay.
    pub(super) fn lend_to_shrink(&mut self, victim: BlockId, blocks_max: u32) -> Vec<Shrinkable> {
        let mut found = Vec::new();
        let order = self.order_of(victim);
        let Some(at_stake) = self.policy(order).worth(victim) else {
            return found;
        };
        let slots = self.forest.slots();
        for _ in 0..SHRINK_LOOKS.min(slots) {
            if count(found.len()) >= u64::from(blocks_max) {
                break;
            }
            self.shrink_at = (self.shrink_at + 1) % slots;
            let id = BlockId(self.shrink_at);
            if let Some(loss) = self.shrink_loss(id)
                && self.may_be_recast(id)
                && self.order_of(id) == order
                && let Some(worth) = self.policy(order).worth(id)
                && worth * f64::from(loss) <= at_stake
                && let Some(lent) = self.lend_one(id, None)
            {
                found.push(Shrinkable {
                    key: *self.forest.key(id),
                    is_first: self.forest.depth(id) == 0,
                    leeway: self.table.records[id.0].leeway(),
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
            || count(self.reservations.len()) >= u64::from(self.config.reservations_max)
        {
            return None;
        }
        let pages = u32::try_from(self.pages(header.payload_bytes)).ok()?;
        let need = Need {
            bytes: u64::from(pages) * u64::from(self.config.page_bytes),
            tokens: u64::from(header.tokens),
            blocks: 1,
        };
        // A move is of use only into one piece.
        let is_move = record.header() == *header;
        let is_of_use = !is_move || self.regions[arena].arena.has_range(pages);
        let domain = self.regions[arena].id;
        if !is_of_use || !self.may_lie_twice(arena, &need) {
            return None;
        }
        let extents = self.regions.allocate(arena, pages)?;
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
            doomed: false,
            until: self.until(*term),
        };
        Some((self.reservations.open(reservation), arena, extents))
    }

    /// Whether nobody reads a block, and there is room for it once more.
    pub(super) fn may_be_recast(&self, id: BlockId) -> bool {
        let record = &self.table.records[id.0];
        let need = Need {
            bytes: self.bytes_of(&self.table.extents(id, self.config.page_bytes)),
            tokens: u64::from(record.tokens()),
            blocks: 1,
        };
        record.leases == 0 && self.is_live(id) && self.may_lie_twice(record.arena, &need)
    }

    /// Whether there is room for another form of a block. Both forms lie here for a while: neither the shard's limits nor the
    /// domain's quota may be exceeded by that.
    fn may_lie_twice(&self, arena: u16, need: &Need) -> bool {
        let domain = self.regions[arena].id;
        self.fits(need) && !self.lacks_own_room(domain, need.bytes, need.tokens)
    }

    /// Puts a block into its new pages, if it is still here and may lie there.
    pub(super) fn commit_recast(&mut self, ticket: Ticket, reservation: &Reservation) -> Effect {
        let header = &reservation.block.header;
        let found = self.find_live(&reservation.block.key).filter(|id| {
            let record = &self.table.records[id.0];
            record.arena == reservation.arena && may_become(&record.header(), header)
        });
        let Some(id) = found else {
            self.give_up(reservation);
            return Effect::Refused {
                ticket,
                why: PutRefusal::Gone,
            };
        };
        let was = self.bytes_of(&self.table.extents(id, self.config.page_bytes));
        let is = self.bytes_of(&reservation.extents);
        self.exchange(id, reservation);
        if is < was {
            self.counted.shrunk += 1;
            self.counted.shrunk_bytes += was - is;
        }
        Effect::Stored { ticket }
    }

    /// One set of pages takes the place of another; who holds the former goes on holding them.
    fn exchange(&mut self, id: BlockId, reservation: &Reservation) {
        let former = self.table.records[id.0];
        let extents = self.table.extents(id, self.config.page_bytes);
        let (pin, header) = (former.pin(), &reservation.block.header);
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
            leeway: former.leeway(),
        };
        self.table.put(id, &new);
        self.payload_bytes -= former.header().payload_bytes;
        self.payload_bytes += header.payload_bytes;
        if pin == Pin::Hard {
            self.usage.pin_bytes -= self.bytes_of(&extents);
            self.usage.pin_bytes += self.bytes_of(&reservation.extents);
        }
        if former.leases > 0 {
            let holding = Holding {
                arena: former.arena,
                first: former.first(),
            };
            let remains = Remains {
                extents,
                tokens: former.tokens(),
                leases: u32::from(former.leases),
            };
            self.remains.insert(holding, remains);
            if pin != Pin::Hard {
                self.note(id, |policy, _| policy.resume(id, rank_of(pin)));
            }
        } else {
            self.free(former.arena, &extents, former.tokens());
        }
        let facts = self.facts_of(id);
        self.note(id, |policy, _| policy.revise(id, &facts));
        if self.config.tells_changes && header.codec != former.header().codec {
            self.changes.push(Effect::Recast {
                key: reservation.block.key,
                slot: former.slot,
                codec: header.codec,
            });
        }
    }

    /// A block that could not be made smaller is not tried again: else nothing would go for as long as it is here.
    pub(super) fn keep_raw(&mut self, key: &BlockKey) {
        if let Some(id) = self.find_live(key) {
            self.table.records[id.0].end_leeway();
        }
    }
}

/// Whether a block may take another form: the same numbers or coarser ones. What was lost once is never undone in name.
fn may_become(from: &BlockHeader, to: &BlockHeader) -> bool {
    let is_same = from == to;
    let is_coarser = from.codec.may_become(to.codec) && to.error_max >= from.error_max;
    (is_same || is_coarser)
        && (from.layout, from.tokens) == (to.layout, to.tokens)
        && to.is_consistent()
}
