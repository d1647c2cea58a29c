//! A pinned pool, whose memory is returned in whole chunks.

use std::collections::BTreeSet;

use super::*;
use crate::arena::PageRange;

const CHUNK_PAGES: u32 = 65_536;
/// Not a divisor of a chunk, so that blocks lie across chunks.
const BLOCK_PAGES: usize = 5_000;

/// A shard whose blocks have no bytes and whose tables are not recounted, so that chunks of their true size are quick.
struct Pinned {
    shard: Shard,
    discarded: Vec<PageRange>,
}

fn budget(chunks: u32) -> Budget {
    config(u64::from(chunks * CHUNK_PAGES)).budget
}

impl Pinned {
    fn new(chunks: u32, parts: u8) -> Self {
        let mut shard = Shard::new(config(u64::from(chunks * CHUNK_PAGES)));
        shard.share_pool(ArenaId(9));
        shard.set_arena_parts(parts);
        shard.set_memory_pinned(true);
        let mut pinned = Self {
            shard,
            discarded: Vec::new(),
        };
        pinned.event(Event::Tick);
        assert!(pinned.discarded.is_empty() && !pinned.shard.has_emptying_chunks());
        pinned
    }

    fn event(&mut self, event: Event) -> Option<Effect> {
        let mut effects = Vec::new();
        self.shard.handle(event, Now(0), &mut effects);
        effects.retain(|effect| !matches!(effect, Effect::Pressure { .. }));
        for effect in &effects {
            if let Effect::Discard { pages, .. } = effect {
                self.discarded.push(*pages);
            }
        }
        effects
            .into_iter()
            .find(|effect| !matches!(effect, Effect::Discard { .. }))
    }

    fn commit(&mut self, reserved: Option<Effect>) {
        let Some(Effect::Reserved { reservation, .. }) = reserved else {
            panic!("{reserved:?}")
        };
        assert_eq!(
            self.event(Event::Commit {
                ticket: TICKET,
                reservation
            }),
            Some(STORED)
        );
    }

    /// Stores chains of ten blocks, and uses some of them again, so that the eviction order is not that of the pages.
    fn write(&mut self, numbers: std::ops::Range<usize>) {
        for number in numbers {
            let bytes = to_u64(BLOCK_PAGES) * u64::from(PAGE_BYTES);
            let block = Box::new(ReserveBlock {
                parent: (number % 10 > 0).then(|| key(number - 1)),
                header: BlockHeader::unsealed(BlockLayout::OPAQUE, 16, bytes),
                ..Fixture::block(number, 1)
            });
            let reserved = self.event(Event::Reserve {
                ticket: TICKET,
                block,
            });
            self.commit(reserved);
            self.event(Event::Touch {
                keys: vec![key(number * 7_919 % (number + 1))],
            });
        }
    }

    fn resize(&mut self, chunks: u32) {
        self.event(Event::Resize {
            ticket: TICKET,
            budget: budget(chunks),
        });
    }

    fn move_stranded(&mut self, leased_pages: u32) {
        loop {
            let batch = self.shard.lend_stranded(&mut Vec::new());
            if batch.is_empty()
                && self.shard.regions.shared().unwrap().stranded_pages() <= leased_pages
            {
                return;
            }
            for (key, lent) in batch {
                let recast = Box::new(Recast {
                    key,
                    header: lent.header,
                    term: Term::Held,
                });
                let reserved = self.event(Event::Recast {
                    ticket: TICKET,
                    recast,
                });
                self.commit(reserved);
                self.event(Event::Release { lease: lent.lease });
            }
        }
    }

    fn released_chunks(&mut self) -> BTreeSet<u32> {
        self.event(Event::Tick);
        let is_chunk =
            |it: &PageRange| it.pages == CHUNK_PAGES && it.first.is_multiple_of(CHUNK_PAGES);
        assert!(self.discarded.iter().all(is_chunk), "{:?}", self.discarded);
        self.discarded
            .drain(..)
            .map(|it| it.first / CHUNK_PAGES)
            .collect()
    }
}

#[test]
fn a_lower_budget_releases_the_last_chunks_of_each_part_and_keeps_the_blocks_that_fit() {
    for (parts, released) in [
        (1, vec![34, 35, 36, 37, 38, 39]),
        (2, vec![17, 18, 19, 57, 58, 59]),
    ] {
        let mut pool = Pinned::new(40, parts);
        pool.write(0..1_500);
        assert_eq!(pool.released_chunks(), BTreeSet::new());
        pool.resize(34);
        let fitting = pool.shard.stats().blocks_visible;
        pool.move_stranded(0);
        assert_eq!(pool.released_chunks(), BTreeSet::from_iter(released));
        assert!(!pool.shard.has_emptying_chunks());
        assert!(pool.shard.stats().blocks_visible >= fitting - 2);
        pool.write(1_500..3_000);
        assert_eq!(pool.released_chunks(), BTreeSet::new());
        assert!(pool.shard.stats().resident_bytes <= budget(34).bytes_max);
    }
}

#[test]
fn a_chunk_stays_while_it_is_read_or_once_the_budget_is_back() {
    let mut pool = Pinned::new(8, 1);
    pool.write(0..104);
    let get = Event::Get {
        ticket: TICKET,
        keys: vec![key(103)],
        is_use: true,
        term: Term::Held,
    };
    let Some(Effect::Lent { blocks, .. }) = pool.event(get) else {
        panic!("a response")
    };
    pool.resize(5);
    pool.move_stranded(BLOCK_PAGES.try_into().unwrap());
    assert_eq!(pool.released_chunks(), BTreeSet::from([5, 6]));
    pool.resize(8);
    pool.event(Event::Release {
        lease: blocks[0].as_ref().unwrap().lease,
    });
    assert_eq!(pool.released_chunks(), BTreeSet::new());
    pool.write(110..220);
    assert_eq!(pool.shard.stats().blocks_visible, 104);
}

#[test]
fn a_budget_that_moves_by_one_chunk_releases_nothing() {
    let mut pool = Pinned::new(8, 1);
    pool.resize(7);
    assert_eq!(pool.released_chunks(), BTreeSet::new());
    pool.resize(6);
    assert_eq!(pool.released_chunks(), BTreeSet::from([6, 7]));
}

#[test]
fn many_chunks_are_released_in_several_steps() {
    let mut pool = Pinned::new(100, 1);
    pool.resize(50);
    let mut steps = vec![pool.released_chunks().len()];
    while pool.shard.is_emptying_chunks() {
        steps.push(pool.released_chunks().len());
    }
    assert_eq!(steps, [16, 16, 16, 2]);
}

#[test]
fn the_blocks_of_a_pool_that_was_not_pinned_move_before_its_limit() {
    let mut pool = Pinned::new(8, 1);
    pool.shard.set_memory_pinned(false);
    pool.write(0..208);
    pool.resize(4);
    pool.discarded.clear();
    pool.shard.set_memory_pinned(true);
    pool.event(Event::Touch { keys: Vec::new() });
    pool.move_stranded(0);
    assert_eq!(pool.released_chunks(), BTreeSet::from([4, 5, 6, 7]));
}
