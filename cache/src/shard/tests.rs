//! Tests of the shard: scenarios in `blocks`, `entries` and `limits`, random events against a naive model in `random`, eviction
//! order against a model that touches every ancestor in `order`, and a consistency checker for all tables.

use std::sync::Arc;

use super::*;
use crate::block::BlockHeader;
use crate::budget::Fit;
use crate::effect::{Lent, PinOutcome, PutRefusal};
use crate::event::{
    ArenaId, ContractId, LeaseId, Recast, ReservationId, ReserveBlock, Retain, Shrink, Ticket,
};
use crate::layout::BlockLayout;
use crate::quota::{DomainLocation, DomainUse, EntryOwner, Quota};

mod adopt;
mod blocks;
mod check;
mod checkpoints;
mod chunks;
mod demote;
mod entries;
mod holds;
mod limits;
mod order;
mod paging;
mod quota;
mod random;
mod recast;
mod restart;
mod samples;
mod status;

pub(super) const PAGE_BYTES: u32 = 256;

pub(super) fn key(number: usize) -> BlockKey {
    BlockKey::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

pub(super) fn header(key: &BlockKey, tokens: u32, payload_bytes: usize) -> BlockHeader {
    BlockHeader::seal(BlockLayout::OPAQUE, tokens, key, &vec![0; payload_bytes])
}

pub(super) fn config(pages: u64) -> ShardConfig {
    let bytes_max = pages * u64::from(PAGE_BYTES);
    let budget = Budget {
        pin_bytes_max: bytes_max,
        ..Budget::of_bytes(bytes_max)
    };
    ShardConfig {
        page_bytes: PAGE_BYTES,
        ..ShardConfig::new(budget)
    }
}

/// A shard with a clock, for scenario tests.
struct Fixture {
    shard: Shard,
    now: Now,
    effects: Vec<Effect>,
}

const ARENA: ArenaId = ArenaId(0);
const TICKET: Ticket = Ticket(1);

impl Fixture {
    fn new(config: ShardConfig) -> Self {
        Self {
            shard: Shard::new(config),
            now: Now(1_000),
            effects: Vec::new(),
        }
    }

    fn pages(pages: u64) -> Self {
        Self::new(config(pages))
    }

    /// Handles one event and returns its effects other than `Pressure`.
    fn event(&mut self, event: Event) -> Vec<Effect> {
        self.effects.clear();
        self.shard.handle(event, self.now, &mut self.effects);
        check::assert_consistent(&self.shard);
        let is_response = |effect: &&Effect| !matches!(effect, Effect::Pressure { .. });
        self.effects.iter().filter(is_response).cloned().collect()
    }

    fn later(&mut self, ms: u64) {
        self.now = self.now.add_ms(ms);
    }

    fn block(number: usize, pages: usize) -> ReserveBlock {
        let key = key(number);
        let page_bytes = usize::try_from(PAGE_BYTES).unwrap();
        ReserveBlock {
            key,
            run: key,
            parent: None,
            depth: 0,
            arena: ARENA,
            header: header(&key, 16, pages * page_bytes - 1),
            retain: Retain::default(),
            term: Term::Held,
        }
    }

    fn reserve(&mut self, block: ReserveBlock) -> Vec<Effect> {
        self.event(Event::Reserve {
            ticket: TICKET,
            block: Box::new(block),
        })
    }

    /// Reserves and commits a block, and returns the final effect.
    fn put(&mut self, block: ReserveBlock) -> Effect {
        match self.reserve(block).pop() {
            Some(Effect::Reserved { reservation, .. }) => self.commit(reservation),
            other => other.expect("an answer"),
        }
    }

    fn commit(&mut self, reservation: ReservationId) -> Effect {
        self.event(Event::Commit {
            ticket: TICKET,
            reservation,
        })
        .pop()
        .expect("an answer")
    }

    fn get(&mut self, number: usize, term: Term) -> Option<Lent> {
        let keys = vec![key(number)];
        match self
            .event(Event::Get {
                ticket: TICKET,
                keys,
                is_use: true,
                term,
            })
            .pop()
        {
            Some(Effect::Lent { mut blocks, .. }) => blocks.pop().flatten(),
            other => panic!("{other:?} does not answer a Get"),
        }
    }

    fn holds(&mut self, number: usize) -> bool {
        let matched = self.event(Event::Match {
            ticket: TICKET,
            chain: vec![key(number)],
            lease: None,
        });
        matched
            == [Effect::Matched {
                ticket: TICKET,
                blocks: 1,
                lease: None,
            }]
    }

    fn release(&mut self, lease: LeaseId) -> Vec<Effect> {
        self.event(Event::Release { lease })
    }

    fn pin(&mut self, number: usize, pin: Pin) -> PinOutcome {
        let keys = vec![key(number)];
        match self
            .event(Event::Pin {
                ticket: TICKET,
                keys,
                pin,
            })
            .pop()
        {
            Some(Effect::Pinned { outcomes, .. }) => outcomes[0],
            other => panic!("{other:?} does not answer a Pin"),
        }
    }
}

const STORED: Effect = Effect::Stored { ticket: TICKET };

const fn refused(why: PutRefusal) -> Effect {
    Effect::Refused {
        ticket: TICKET,
        why,
    }
}
