//! This node's view of slots and incarnations: the latest state of each slot from any source, and the changes that each shard has
//! not applied yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_actors::{BootId, DomainTag};
use ultrakv_cache::{SLOT_COUNT, near};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{Ownership, Wish};
use ultrakv_wire::NodeId;

/// What Raft and the plan say of one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotWord {
    /// Which.
    pub slot: u16,
    /// Raft's word about its entries.
    pub ownership: Ownership,
    /// Who is to hold it.
    pub wish: Wish,
}

/// Who lives, as the metadata says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roll {
    /// The lives of this node's shards that the metadata lists, by shard.
    pub lives: BTreeMap<usize, BootId>,
    /// Nodes that may be given slots.
    pub alive: BTreeSet<NodeId>,
    /// Generations of domains that were purged: what lies under them is void.
    pub retired: BTreeSet<DomainTag>,
}

/// The slot changes that one shard has not applied yet.
#[derive(Debug, Default)]
struct SlotUpdates {
    slots: Mutex<BTreeSet<u16>>,
    is_due: AtomicBool,
}

/// The latest known state of every slot.
#[derive(Debug)]
pub(in crate::entry) struct SlotStates {
    slots: Vec<ArcSwapOption<SlotWord>>,
    /// The latest epoch of each slot, which every request checks.
    epochs: Vec<AtomicU64>,
    /// Held while a word is compared with its predecessor and replaced.
    writing: Mutex<()>,
    roll: ArcSwap<Roll>,
    news: Vec<SlotUpdates>,
    changes: watch::Sender<()>,
}

impl SlotStates {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            slots: (0..SLOT_COUNT).map(|_| ArcSwapOption::empty()).collect(),
            epochs: (0..SLOT_COUNT).map(|_| AtomicU64::new(0)).collect(),
            writing: Mutex::default(),
            roll: ArcSwap::default(),
            news: (0..shards).map(|_| SlotUpdates::default()).collect(),
            changes: watch::Sender::new(()),
        }
    }

    pub(in crate::entry) fn get(&self, slot: u16) -> Option<Arc<SlotWord>> {
        self.slots.get(usize::from(slot))?.load_full()
    }

    /// As [`Self::get`], and cheaper for a short use.
    pub(super) fn peek(&self, slot: u16) -> Option<Guard<Option<Arc<SlotWord>>>> {
        self.slots.get(usize::from(slot)).map(ArcSwapOption::load)
    }

    /// Starts loading what a request for a slot will read.
    pub(super) fn prefetch(&self, slot: u16) {
        let index = usize::from(slot);
        if let Some((word, epoch)) = self.slots.get(index).zip(self.epochs.get(index)) {
            near::ask(word);
            near::ask(epoch);
        }
    }

    /// Whether more is known of who has a slot than this epoch says.
    pub(in crate::entry) fn is_newer(&self, slot: u16, epoch: Epoch) -> bool {
        let known = self.epochs.get(usize::from(slot));
        known.is_some_and(|known| known.load(Ordering::SeqCst) > epoch.0)
    }

    /// Takes a word unless a newer one is known; a word of the same epoch may bring another wish. Whether it was news.
    pub(super) fn learn(&self, word: SlotWord, shard: usize) -> bool {
        self.replace(word.slot, shard, |known| {
            let is_news = known.is_none_or(|known| {
                known.ownership.epoch <= word.ownership.epoch && *known != word
            });
            is_news.then_some(word)
        })
    }

    /// Takes what a replica told of who has a slot, unless as much is known. Whom the plan wants stays as it is at this moment: a
    /// replica knows less of that than the metadata say. Whether it was news.
    pub(super) fn learn_ownership(&self, slot: u16, ownership: Ownership, shard: usize) -> bool {
        self.replace(slot, shard, |known| {
            let is_news = known.is_none_or(|known| known.ownership.epoch < ownership.epoch);
            is_news.then(|| SlotWord {
                slot,
                ownership,
                wish: known.map_or_else(Wish::default, |known| known.wish.clone()),
            })
        })
    }

    fn replace(
        &self,
        slot: u16,
        shard: usize,
        newer: impl FnOnce(Option<&SlotWord>) -> Option<SlotWord>,
    ) -> bool {
        let index = usize::from(slot);
        let Some((place, epoch)) = self.slots.get(index).zip(self.epochs.get(index)) else {
            return false;
        };
        let writing = self.writing.lock();
        let known = place.load_full();
        let newer = newer(known.as_deref());
        let is_news = newer.is_some();
        if let Some(word) = newer {
            epoch.store(word.ownership.epoch.0, Ordering::SeqCst);
            place.store(Some(Arc::new(word)));
        }
        drop(writing);
        if is_news && let Some(news) = self.news.get(shard) {
            news.slots.lock().insert(slot);
            news.is_due.store(true, Ordering::SeqCst);
        }
        is_news
    }

    /// Wakes whoever waits for a word.
    pub(super) fn tell(&self) {
        self.changes.send_replace(());
    }

    /// Tells of every later change.
    pub(in crate::entry) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The slots of which a shard has not heard the latest word.
    pub(super) fn take_news(&self, shard: usize) -> BTreeSet<u16> {
        match self.news.get(shard) {
            Some(news) if news.is_due.swap(false, Ordering::SeqCst) => {
                std::mem::take(&mut news.slots.lock())
            }
            _ => BTreeSet::new(),
        }
    }

    /// A shard begins anew: everything known of its slots is news to it.
    pub(super) fn forget_told(&self, shard: usize, is_its: impl Fn(u16) -> bool) {
        if let Some(news) = self.news.get(shard) {
            let known = (0..SLOT_COUNT).filter(|slot| is_its(*slot) && self.get(*slot).is_some());
            news.slots.lock().extend(known);
            news.is_due.store(true, Ordering::SeqCst);
        }
    }

    pub(in crate::entry) fn roll(&self) -> Arc<Roll> {
        self.roll.load_full()
    }

    /// Domains retired by this node's own word stay so. Whether there is news in it.
    pub(super) fn set_roll(&self, roll: Roll) -> bool {
        let known = self.roll();
        if known.lives == roll.lives
            && known.alive == roll.alive
            && known.retired.is_superset(&roll.retired)
        {
            return false;
        }
        self.change_roll(|known| {
            let mut retired = std::mem::take(&mut known.retired);
            *known = roll;
            retired.append(&mut known.retired);
            known.retired = retired;
        });
        true
    }

    pub(super) fn retire(&self, tag: DomainTag) {
        self.change_roll(|roll| {
            roll.retired.insert(tag);
        });
    }

    pub(super) fn change_roll(&self, change: impl FnOnce(&mut Roll)) {
        let writing = self.writing.lock();
        let mut roll = Roll::clone(&self.roll.load());
        change(&mut roll);
        self.roll.store(Arc::new(roll));
        drop(writing);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(epoch: u64, plan: &[u128]) -> SlotWord {
        let plan = plan.iter().map(|id| NodeId::from_u128(*id)).collect();
        SlotWord {
            slot: 3,
            ownership: Ownership {
                epoch: Epoch(epoch),
                founded: Epoch(1),
                in_sync: Vec::new(),
            },
            wish: Wish::new(&plan, |_| true),
        }
    }

    #[test]
    fn a_word_gives_way_to_a_newer_one_only_and_a_shard_hears_of_each_once() {
        let words = SlotStates::new(2);
        assert!(words.learn(word(2, &[1]), 1));
        assert!(!words.learn(word(2, &[1]), 1), "the same");
        assert!(!words.learn(word(1, &[2]), 1), "an older one");
        assert!(words.learn(word(2, &[2]), 1), "another plan");
        assert!(words.learn(word(3, &[2]), 1));
        assert_eq!(words.get(3).as_deref(), Some(&word(3, &[2])));
        // A replica told who has it before the metadata did, which say alone who is to have it.
        assert!(!words.learn_ownership(3, word(3, &[]).ownership, 1));
        assert!(words.learn_ownership(3, word(4, &[]).ownership, 1));
        assert_eq!(words.get(3).as_deref(), Some(&word(4, &[2])));
        let newer =
            [(3, 3), (3, 4), (4, 0)].map(|(slot, epoch)| words.is_newer(slot, Epoch(epoch)));
        assert_eq!(newer, [true, false, false]);
        assert_eq!(words.take_news(0), BTreeSet::new());
        assert_eq!(words.take_news(1), BTreeSet::from([3]));
        assert_eq!(words.take_news(1), BTreeSet::new());
        words.forget_told(1, |slot| slot < 10);
        assert_eq!(words.take_news(1), BTreeSet::from([3]), "to its next life");
        let beyond = SlotWord {
            slot: SLOT_COUNT,
            ..word(1, &[])
        };
        assert!(!words.learn(beyond, 0));
    }

    #[test]
    fn what_was_retired_here_stays_retired() {
        let words = SlotStates::new(1);
        let tag = |byte| DomainTag([byte; 16]);
        words.retire(tag(1));
        let roll = Roll {
            retired: [tag(2)].into(),
            ..Roll::default()
        };
        assert!(words.set_roll(roll.clone()));
        assert!(!words.set_roll(roll), "the same again is no news");
        assert_eq!(words.roll().retired, BTreeSet::from([tag(1), tag(2)]));
    }
}
