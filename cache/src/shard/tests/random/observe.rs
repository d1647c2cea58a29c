//! Checks each effect against the naive model.

use std::assert_matches;

use super::super::*;
use super::{
    Held, KEYS, KnownBlock, Player, Step, chain_to, end_of, header_of, pages_of, parent_of,
    recast_of,
};
use crate::arena::Extents;

impl Player {
    /// Checks one effect against the model, and applies it.
    #[expect(
        clippy::too_many_lines,
        reason = "one arm a step and effect, and nothing else"
    )]
    pub(super) fn observe(&mut self, step: &Step, effect: &Effect, before: &ShardStats) {
        match (step, effect) {
            (Step::Match { of, skip, term }, Effect::Matched { blocks, lease, .. }) => {
                let chain: Vec<usize> = chain_to(*of).into_iter().skip(*skip).collect();
                let expected = chain
                    .iter()
                    .take_while(|of| self.blocks.contains_key(of))
                    .count();
                assert_eq!(*blocks, expected, "{chain:?}");
                assert!(lease.is_none() || term.is_some());
                self.run_leases.extend(*lease);
            }
            (Step::Get { keys, term, .. }, Effect::Lent { blocks, .. }) => {
                self.observe_lent(keys, *term, blocks);
            }
            (
                Step::Reserve { of, .. },
                Effect::Reserved {
                    reservation,
                    arena,
                    extents,
                    ..
                },
            ) => {
                self.observe_reserved(step, *reservation, *arena, extents);
                assert!(!self.blocks.contains_key(of), "known blocks need no pages");
            }
            (Step::Reserve { of, .. }, Effect::Known { .. }) => {
                assert!(self.blocks.contains_key(of))
            }
            (
                Step::Recast { of, is_finer },
                Effect::Reserved {
                    reservation,
                    arena,
                    extents,
                    ..
                },
            ) => {
                assert!(self.blocks.contains_key(of), "a form of nothing");
                assert!(!is_finer || *of % 3 != 2, "loss is never undone");
                self.observe_reserved(step, *reservation, *arena, extents);
                let form = recast_of(*of, *is_finer);
                self.recasts.insert(*reservation, (*of, form));
            }
            (Step::Evict(..), Effect::Evicted { shrinkable, .. }) => {
                for block in shrinkable {
                    assert_ne!(block.leeway, ContractId::NONE);
                    self.observe_recast_lease(&block.key, &block.lent);
                }
            }
            (Step::Gather(_), Effect::Scattered { blocks, .. }) => {
                for (key, lent) in blocks {
                    assert!(
                        lent.extents.as_slice().len() > 1,
                        "{lent:?} is in one piece"
                    );
                    self.observe_recast_lease(key, lent);
                }
            }
            (
                Step::Commit(_),
                Effect::Stored { .. } | Effect::Known { .. } | Effect::Refused { .. },
            ) => {
                self.observe_commit(self.target, effect);
            }
            (Step::Remove(keys), Effect::Removed { blocks, .. }) => {
                let removed = keys
                    .iter()
                    .filter(|of| self.blocks.remove(of).is_some())
                    .count();
                assert_eq!(usize::try_from(*blocks).unwrap(), removed);
            }
            (Step::Pin(keys, _), Effect::Pinned { outcomes, .. }) => {
                for (of, outcome) in keys.iter().zip(outcomes) {
                    assert_eq!(
                        *outcome == PinOutcome::Absent,
                        !self.blocks.contains_key(of)
                    );
                }
            }
            (step, Effect::Purged { .. }) => self.observe_purge(step),
            (_, Effect::Appeared { .. } | Effect::Vanished { .. } | Effect::Recast { .. }) => {
                self.observe_change(effect);
            }
            (_, Effect::Discard { .. } | Effect::ArenaClosed { .. }) => self.observe_memory(effect),
            (_, Effect::Resized { fit, .. }) => self.observe_fit(*fit, before),
            (_, Effect::Adopted { blocks, .. }) => {
                let separate = self.shard.quotas.separate();
                let separate: u64 = separate
                    .map(|account| self.shard.use_of(&account.location).blocks)
                    .sum();
                assert_eq!(*blocks + separate, u64::from(block_count(&self.shard)));
            }
            _ => {}
        }
    }

    /// Checks a resize: `Nearing` requires an open lease or reservation, and `Pinned` must change nothing.
    fn observe_fit(&self, fit: Fit, before: &ShardStats) {
        let stats = self.shard.stats();
        match fit {
            Fit::Whole => {}
            Fit::Nearing => {
                let held = !self.leases.is_empty()
                    || !self.run_leases.is_empty()
                    || !self.reservations.is_empty();
                assert!(held, "nobody is in the way");
            }
            Fit::Pinned => {
                assert_eq!(stats.budget, before.budget);
                assert_eq!(
                    (stats.evicted, stats.entries),
                    (before.evicted, before.entries)
                );
            }
        }
    }

    fn observe_change(&mut self, effect: &Effect) {
        match effect {
            Effect::Appeared { key, run, codec } => {
                let of = (0..KEYS).find(|of| super::super::key(*of) == *key);
                let known = of.map(|of| header_of(of).codec);
                assert_eq!(known, Some(*codec), "told in another form");
                assert_eq!(self.reported.insert(*key, *run), None, "appeared twice");
            }
            Effect::Vanished { key, slot } => {
                let reported_run = self.reported.remove(key).expect("it had appeared");
                assert_eq!(*slot, reported_run.slot(), "of another run");
            }
            Effect::Recast { key, slot, codec } => {
                assert_eq!(*slot, self.reported[key].slot(), "of another run");
                let is_form = |(of, form): (&usize, &BlockHeader)| {
                    super::super::key(*of) == *key && form.codec == *codec
                };
                assert!(self.forms.iter().any(is_form), "told in another form");
            }
            other => panic!("{other:?} is no change"),
        }
    }

    fn observe_lent(&mut self, keys: &[usize], term: Term, lent: &[Option<Lent>]) {
        assert_eq!(lent.len(), keys.len());
        for (of, lent) in keys.iter().zip(lent) {
            let Some(lent) = lent else {
                let is_full = self.shard.leases.claims() >= 12;
                assert!(is_full || !self.blocks.contains_key(of));
                continue;
            };
            assert_eq!(
                lent.header,
                self.form_of(*of),
                "bytes that nobody stored under this key"
            );
            assert_eq!(
                Some(lent.arena.0),
                self.blocks.get(of).map(|block| block.arena)
            );
            let extents = lent.extents.clone();
            let held = Held {
                arena: lent.arena.0,
                extents,
                until: self.until(term),
            };
            if self.now < held.until {
                assert!(
                    self.leases.insert(lent.lease, held).is_none(),
                    "a lease twice"
                );
            }
        }
    }

    fn observe_reserved(
        &mut self,
        step: &Step,
        id: ReservationId,
        arena: ArenaId,
        extents: &Extents,
    ) {
        let (of, retain, term) = match *step {
            Step::Reserve {
                of, retain, term, ..
            } => (of, retain, term),
            Step::Recast { of, .. } => (of, Retain::default(), Term::Held),
            _ => panic!("{step:?}"),
        };
        for (arena, page) in pages_of(arena.0, extents) {
            self.assert_free(arena, page);
            self.resident.insert((arena, page));
        }
        let resident = u64::try_from(self.resident.len()).unwrap() * u64::from(PAGE_BYTES);
        let stats = self.shard.stats();
        assert!(
            resident + stats.usage.entry_bytes <= stats.budget.bytes_max,
            "before it is filled"
        );
        let until = self.until(term);
        let held = Held {
            arena: arena.0,
            extents: extents.clone(),
            until,
        };
        let parent = parent_of(of).map(key);
        let block = ReserveBlock {
            key: key(of),
            run: super::run_of(of),
            parent,
            depth: 0,
            arena,
            header: header_of(of),
            retain,
            term,
        };
        if self.now < until {
            self.reservations.insert(id, (block, of, held));
        }
    }

    /// Asserts that no reader or writer holds a page.
    fn assert_free(&self, arena: u32, page: u32) {
        let holds =
            |held: &Held| pages_of(held.arena, &held.extents).any(|held| held == (arena, page));
        assert!(
            !self.leases.values().any(holds),
            "page {page} of {arena} is being read"
        );
        let mut reserved = self.reservations.values();
        assert!(
            !reserved.any(|(_, _, held)| holds(held)),
            "page {page} of {arena} is being written"
        );
    }

    /// Records a block leased for re-encoding or moving, and asserts that it is unchanged.
    fn observe_recast_lease(&mut self, key: &BlockKey, lent: &Lent) {
        let of = (0..KEYS).find(|of| super::super::key(*of) == *key);
        let of = of.expect("a block that is known");
        assert_eq!(lent.header, self.form_of(of));
        let held = Held {
            arena: lent.arena.0,
            extents: lent.extents.clone(),
            until: Now(u64::MAX),
        };
        assert!(
            self.leases.insert(lent.lease, held).is_none(),
            "a lease twice"
        );
    }

    /// Checks a re-encoding's commit. It succeeds, unless the block is gone or has meanwhile become coarser.
    fn observe_recast(&mut self, of: usize, form: BlockHeader, effect: &Effect) {
        match effect {
            Effect::Stored { .. } => {
                assert!(self.blocks.contains_key(&of), "a form of nothing");
                self.forms.insert(of, form);
            }
            Effect::Refused {
                why: PutRefusal::Gone,
                ..
            } => {}
            other => panic!("{other:?}"),
        }
    }

    fn observe_commit(&mut self, id: ReservationId, effect: &Effect) {
        if let Some((of, form)) = self.recasts.remove(&id) {
            self.reservations.remove(&id);
            self.observe_recast(of, form, effect);
            return;
        }
        let Some((block, of, _)) = self.reservations.remove(&id) else {
            assert_matches!(
                effect,
                Effect::Refused {
                    why: PutRefusal::Gone,
                    ..
                }
            );
            return;
        };
        let is_refused = matches!(
            effect,
            Effect::Refused {
                why: PutRefusal::Gone,
                ..
            }
        );
        assert_eq!(
            is_refused,
            self.invalidated.contains(&id),
            "late writes are harmless"
        );
        assert_eq!(
            matches!(effect, Effect::Known { .. }),
            self.blocks.contains_key(&of) && !matches!(effect, Effect::Refused { .. })
        );
        if matches!(effect, Effect::Stored { .. }) {
            let arena = block.arena.0;
            let parent = parent_of(of).and_then(|of| self.blocks.get(&of));
            let parent_end = parent
                .filter(|parent| parent.arena == arena)
                .map(|parent| parent.expires);
            let expires =
                end_of(self.now, block.retain.ttl_ms).min(parent_end.unwrap_or(Now(u64::MAX)));
            self.forms.remove(&of);
            if self.now < expires {
                self.blocks.insert(of, KnownBlock { arena, expires });
            }
        }
    }

    fn observe_purge(&mut self, step: &Step) {
        let Step::Purge(arena) = step else {
            panic!("{step:?}")
        };
        self.blocks.retain(|_, block| block.arena != *arena);
        let invalidated = self
            .reservations
            .iter()
            .filter(|(_, (_, _, held))| held.arena == *arena);
        self.invalidated.extend(invalidated.map(|(id, _)| *id));
    }

    fn observe_memory(&mut self, effect: &Effect) {
        match effect {
            Effect::Discard { arena, pages } => {
                for page in pages.first..pages.end() {
                    assert!(
                        self.resident.remove(&(arena.0, page)),
                        "page {page} held no memory"
                    );
                    self.assert_free(arena.0, page);
                }
            }
            Effect::ArenaClosed { arena } => {
                assert!(!self.leases.values().any(|held| held.arena == arena.0));
                assert!(
                    !self
                        .reservations
                        .values()
                        .any(|(_, _, held)| held.arena == arena.0)
                );
                self.resident.retain(|(id, _)| *id != arena.0);
            }
            _ => {}
        }
    }
}

fn block_count(shard: &Shard) -> u32 {
    u32::try_from(shard.forest.len()).unwrap()
}
