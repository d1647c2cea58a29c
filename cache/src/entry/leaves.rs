//! The entries of a box, in leaves that each cover a range of keys. A leaf is sorted only when it is read in order or split, so that a
//! new key costs no comparison in a box of the usual size.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::records::EntryId;

const LEAF_ENTRIES_MAX: usize = 512;

#[derive(Default)]
pub(super) struct Leaves {
    first: Vec<EntryId>,
    /// The other leaves, by their lowest possible key. None is empty.
    later: BTreeMap<Box<[u8]>, Vec<EntryId>>,
}

impl Leaves {
    pub(super) fn is_empty(&self) -> bool {
        self.first.is_empty() && self.later.is_empty()
    }

    pub(super) fn has_more_than(&self, count: usize) -> bool {
        self.first.len() > count || !self.later.is_empty()
    }

    fn leaf(&mut self, key: &[u8]) -> (Option<&[u8]>, &mut Vec<EntryId>) {
        let mut before = self.later.range_mut::<[u8], _>((Unbounded, Included(key)));
        match before.next_back() {
            Some((lowest, leaf)) => (Some(lowest), leaf),
            None => (None, &mut self.first),
        }
    }

    pub(super) fn insert(&mut self, key: &[u8], id: EntryId, key_of: impl Fn(EntryId) -> Vec<u8>) {
        let (_, leaf) = self.leaf(key);
        leaf.push(id);
        if leaf.len() == LEAF_ENTRIES_MAX {
            leaf.sort_by_cached_key(|id| key_of(*id));
            let upper = leaf.split_off(LEAF_ENTRIES_MAX / 2);
            let lowest = upper.first().copied().map(key_of).unwrap_or_default();
            self.later.insert(lowest.into(), upper);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8], id: EntryId) {
        let (lowest, leaf) = self.leaf(key);
        if let Some(index) = leaf.iter().position(|it| *it == id) {
            leaf.swap_remove(index);
        }
        if leaf.capacity() > 16 && leaf.len() < leaf.capacity() / 4 {
            leaf.shrink_to(2 * leaf.len());
        }
        if let Some(lowest) = lowest.filter(|_| leaf.is_empty()).map(<[u8]>::to_vec) {
            self.later.remove(&*lowest);
        }
    }

    /// The leaves that can hold `key` or a higher one, in order.
    pub(super) fn from<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a [EntryId]> + use<'a> {
        let mut before = self.later.range::<[u8], _>((Unbounded, Included(key)));
        let own = before.next_back().map_or(&self.first, |it| it.1);
        let after = self.later.range::<[u8], _>((Excluded(key), Unbounded));
        let leaves = std::iter::once(own).chain(after.map(|it| it.1));
        leaves.map(Vec::as_slice)
    }
}
