//! Assigns small numbers to shard incarnations, and tracks which of them are live.
//!
//! ```text
//! free ──open──▶ live ──another boot id, or close──▶ invalid ──one whole sweep──▶ free
//! ```
//!
//! Records name their holders by number, and one bit per number says whether it is live, so clearing one bit invalidates a million
//! records. A number is reused only after a sweep has since passed over every record, so an invalidated record never becomes valid
//! again.

use std::collections::BTreeMap;

use ultrakv_wire::{BootId, NodeId};

/// Maximum incarnations known at once, including invalidated ones not yet swept. A node has one for its memory, one for its disk
/// tier and one for each GPU, so this is 200 nodes of eight GPUs, each with one previous incarnation.
pub const INCARNATIONS_MAX: usize = 4_096;

const WORDS: usize = INCARNATIONS_MAX / 64;

/// One incarnation of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirectoryIncarnation {
    /// The shard's node.
    pub node: NodeId,
    /// The shard's number in its node.
    pub shard: u16,
    /// The random id that the shard generated at its start.
    pub boot: BootId,
}

/// The small number that stands for a shard incarnation in records.
pub(super) type IncarnationNumber = u16;

/// Bitmap of the live incarnation numbers. At half a kilobyte, it stays in a reader's L1 cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LiveBits([u64; WORDS]);

impl LiveBits {
    #[inline]
    pub(super) fn is_live(&self, number: IncarnationNumber) -> bool {
        let word = self.0.get(usize::from(number / 64)).copied().unwrap_or(0);
        word >> (number % 64) & 1 == 1
    }

    fn set(&mut self, number: IncarnationNumber, live: bool) {
        if let Some(word) = self.0.get_mut(usize::from(number / 64)) {
            let bit = 1 << (number % 64);
            *word = if live { *word | bit } else { *word & !bit };
        }
    }
}

/// The state of an allocated incarnation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Live,
    /// The incarnation number is invalidated, and waits for the next sweep to begin.
    Invalid,
    /// The incarnation number is invalidated, and is freed when the running sweep ends.
    Sweeping,
}

/// An allocated incarnation number's incarnation and state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Numbered {
    pub(super) incarnation: DirectoryIncarnation,
    pub(super) state: State,
}

/// The numbers that stand for a live incarnation in directory records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Current {
    pub(super) number: IncarnationNumber,
    /// While an inventory runs, the number under which records from before it are still shown.
    pub(super) before: Option<IncarnationNumber>,
}

/// All shard incarnations that the directory knows.
#[derive(Clone, Debug)]
pub(super) struct Incarnations {
    pub(super) live: LiveBits,
    numbered: Vec<Option<Numbered>>,
    by_boot: BTreeMap<BootId, Current>,
    by_shard: BTreeMap<(NodeId, u16), BootId>,
}

impl Incarnations {
    pub(super) const fn new() -> Self {
        Self {
            live: LiveBits([0; WORDS]),
            numbered: Vec::new(),
            by_boot: BTreeMap::new(),
            by_shard: BTreeMap::new(),
        }
    }

    pub(super) fn current(&self, boot: BootId) -> Option<&Current> {
        self.by_boot.get(&boot)
    }

    /// Whether a number is available for another incarnation.
    pub(super) fn has_free(&self) -> bool {
        self.numbered.len() < INCARNATIONS_MAX || self.numbered.iter().any(Option::is_none)
    }

    /// Returns the incarnation with this number, if it is live.
    pub(super) fn incarnation(&self, number: IncarnationNumber) -> Option<DirectoryIncarnation> {
        let numbered = self.numbered(number)?;
        (numbered.state == State::Live).then_some(numbered.incarnation)
    }

    pub(super) fn numbered(&self, number: IncarnationNumber) -> Option<Numbered> {
        self.numbered.get(usize::from(number)).copied().flatten()
    }

    /// Every incarnation number that is allocated, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (IncarnationNumber, Numbered)> {
        let numbers = 0..IncarnationNumber::MAX;
        numbers
            .zip(&self.numbered)
            .filter_map(|(number, numbered)| Some((number, (*numbered)?)))
    }

    /// Iterates over the live incarnations and their numbers, in boot id order.
    pub(super) fn currents(&self) -> impl Iterator<Item = (BootId, Current)> {
        self.by_boot.iter().map(|(boot, current)| (*boot, *current))
    }

    /// Assigns a number to an incarnation and invalidates its shard's previous one. Returns `false` if no number is free.
    pub(super) fn open(&mut self, incarnation: DirectoryIncarnation) -> bool {
        if self.by_boot.contains_key(&incarnation.boot) {
            return true;
        }
        if let Some(former) = self
            .by_shard
            .get(&(incarnation.node, incarnation.shard))
            .copied()
        {
            self.invalidate(former);
        }
        let Some(number) = self.allocate(incarnation) else {
            return false;
        };
        self.by_shard
            .insert((incarnation.node, incarnation.shard), incarnation.boot);
        let current = Current {
            number,
            before: None,
        };
        self.by_boot.insert(incarnation.boot, current);
        true
    }

    /// Invalidates every incarnation of a node.
    pub(super) fn close(&mut self, node: NodeId) {
        let shards = self.by_shard.range((node, 0)..=(node, u16::MAX));
        let boots: Vec<BootId> = shards.map(|(_, boot)| *boot).collect();
        boots.into_iter().for_each(|boot| self.invalidate(boot));
    }

    fn invalidate(&mut self, boot: BootId) {
        let Some(current) = self.by_boot.remove(&boot) else {
            return;
        };
        if let Some(numbered) = self.numbered(current.number) {
            self.by_shard
                .remove(&(numbered.incarnation.node, numbered.incarnation.shard));
        }
        for number in [Some(current.number), current.before].into_iter().flatten() {
            self.set_invalid(number);
        }
    }

    fn set_invalid(&mut self, number: IncarnationNumber) {
        self.live.set(number, false);
        if let Some(Some(numbered)) = self.numbered.get_mut(usize::from(number)) {
            numbered.state = State::Invalid;
        }
    }

    fn allocate(&mut self, incarnation: DirectoryIncarnation) -> Option<IncarnationNumber> {
        let free = self.numbered.iter().position(Option::is_none);
        let at = free.unwrap_or(self.numbered.len());
        let number = IncarnationNumber::try_from(at)
            .ok()
            .filter(|_| at < INCARNATIONS_MAX)?;
        if at == self.numbered.len() {
            self.numbered.push(None);
        }
        self.put(
            number,
            Numbered {
                incarnation,
                state: State::Live,
            },
        );
        Some(number)
    }

    /// Begins an inventory: the incarnation gets a new number, and its earlier records stay visible until the inventory ends.
    /// Returns the new number, or `None` if the incarnation is unknown or no number is free.
    pub(super) fn begin_inventory(&mut self, boot: BootId) -> Option<IncarnationNumber> {
        let current = self.by_boot.get(&boot).copied()?;
        let number = self.allocate(self.incarnation(current.number)?)?;
        // If an earlier inventory is unfinished, its records become the old generation, and the ones that it was replacing are
        // invalidated.
        if let Some(before) = current.before {
            self.set_invalid(before);
        }
        if let Some(entry) = self.by_boot.get_mut(&boot) {
            entry.number = number;
            entry.before = Some(current.number);
        }
        Some(number)
    }

    /// Ends an inventory, and invalidates the records that were not listed again.
    pub(super) fn end_inventory(&mut self, boot: BootId) {
        let before = self
            .by_boot
            .get_mut(&boot)
            .and_then(|current| current.before.take());
        if let Some(before) = before {
            self.set_invalid(before);
        }
    }

    /// Assigns all invalidated numbers to a new sweep. Returns `false` if there is nothing to sweep.
    pub(super) fn begin_sweep(&mut self) -> bool {
        let mut any = false;
        for numbered in self.numbered.iter_mut().flatten() {
            if numbered.state == State::Invalid {
                numbered.state = State::Sweeping;
                any = true;
            }
        }
        any
    }

    /// Frees the incarnation numbers that the finished sweep covered.
    pub(super) fn end_sweep(&mut self) {
        for entry in &mut self.numbered {
            if entry.is_some_and(|numbered| numbered.state == State::Sweeping) {
                *entry = None;
            }
        }
        while self.numbered.last().is_some_and(Option::is_none) {
            self.numbered.pop();
        }
    }

    /// Whether the running sweep frees this incarnation number at its end.
    pub(super) fn is_sweeping(&self, number: IncarnationNumber) -> bool {
        self.numbered(number)
            .is_some_and(|numbered| numbered.state == State::Sweeping)
    }

    /// Whether every allocated number will eventually be freed: a live one when its incarnation ends, any other by a sweep.
    pub(super) fn is_consistent(&self, is_sweeping: bool) -> bool {
        let numbers_owned = |current: &Current| 1 + usize::from(current.before.is_some());
        let owned: usize = self.by_boot.values().map(numbers_owned).sum();
        let states = || self.iter().map(|(_, numbered)| numbered.state);
        let live = states().filter(|state| *state == State::Live).count();
        live == owned && (is_sweeping || states().all(|state| state != State::Sweeping))
    }

    /// Restores an incarnation number from a snapshot. [`Incarnations::restore`] follows for the live ones.
    pub(super) fn put(&mut self, number: IncarnationNumber, numbered: Numbered) {
        let at = usize::from(number);
        if self.numbered.len() <= at {
            self.numbered.resize(at + 1, None);
        }
        self.live.set(number, numbered.state == State::Live);
        if let Some(entry) = self.numbered.get_mut(at) {
            *entry = Some(numbered);
        }
    }

    /// Restores a live incarnation from a snapshot. Returns `false` if its numbers do not belong to it, or its shard or boot id is
    /// already present.
    pub(super) fn restore(&mut self, boot: BootId, current: Current) -> bool {
        let Some(incarnation) = self.incarnation(current.number) else {
            return false;
        };
        let before = current.before.is_none_or(|before| {
            before != current.number && self.incarnation(before) == Some(incarnation)
        });
        let shard_key = (incarnation.node, incarnation.shard);
        let fresh = !self.by_boot.contains_key(&boot) && !self.by_shard.contains_key(&shard_key);
        if incarnation.boot != boot || !before || !fresh {
            return false;
        }
        self.by_shard.insert(shard_key, boot);
        self.by_boot.insert(boot, current);
        true
    }
}
