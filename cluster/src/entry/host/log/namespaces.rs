//! Tracks the namespaces whose entries the entry log's file may have records of, so that an erasure rewrites it only if it must.
//!
//! A namespace is the second half of an entry's domain, and stands for one user of a service.

use std::collections::VecDeque;

use ultrakv_actors::Deadline;
use ultrakv_base::to_usize;
use ultrakv_cluster_protocol::replica::{Key, LogImage};

/// The 64-bit words of a filter, 1 MiB in all. With 100 000 namespaces, 5 in a million others are false positives; with a million, 2 %.
const FILTER_WORDS: usize = 1 << 17;
/// The most namespaces that wait for their second check. Beyond that, the oldest are checked early.
const RECHECKS_MAX: usize = 1 << 18;

pub(super) type Namespace = [u8; 16];

/// A Bloom filter of namespaces. They are digests, so their own bits serve as its four hashes.
pub(super) struct Filter(Vec<u64>);

impl Filter {
    fn empty() -> Self {
        Self(vec![0; FILTER_WORDS])
    }

    fn full() -> Self {
        Self(vec![u64::MAX; FILTER_WORDS])
    }

    pub(super) fn of(image: &LogImage) -> Self {
        let mut filter = Self::empty();
        for key in image.keys() {
            filter.insert(key);
        }
        filter
    }

    /// The index of the word, and the mask in it, of each of a namespace's bits.
    fn bits(namespace: &Namespace) -> impl Iterator<Item = (usize, u64)> {
        let (hashes, _) = namespace.as_chunks::<4>();
        let hashes = hashes.iter().map(|bytes| u32::from_le_bytes(*bytes));
        hashes.map(|hash| (to_usize(hash / 64) % FILTER_WORDS, 1 << (hash % 64)))
    }

    fn insert(&mut self, key: &Key) {
        for (index, mask) in key.domain.last_chunk().into_iter().flat_map(Self::bits) {
            if let Some(word) = self.0.get_mut(index) {
                *word |= mask;
            }
        }
    }

    fn may_contain(&self, namespace: &Namespace) -> bool {
        let is_set = |(index, mask)| self.0.get(index).is_none_or(|word: &u64| word & mask != 0);
        Self::bits(namespace).all(is_set)
    }
}

/// The namespaces of the records that are in the file, or queued for it. It may have more, but never lacks one.
pub(super) struct Namespaces {
    /// Those from before the last snapshot was begun.
    earlier: Filter,
    /// Those of the records since, which a compaction keeps.
    recent: Filter,
    /// Erased namespaces, in the order of the times at which they are checked again.
    rechecks: VecDeque<(Deadline, Namespace)>,
}

impl Default for Namespaces {
    /// The file that a start finds may have any namespace.
    fn default() -> Self {
        Self {
            earlier: Filter::full(),
            recent: Filter::empty(),
            rechecks: VecDeque::new(),
        }
    }
}

impl Namespaces {
    pub(super) fn insert(&mut self, key: &Key) {
        self.recent.insert(key);
    }

    /// After a purge, any user may have records in the namespace of an earlier generation.
    pub(super) fn insert_all(&mut self) {
        self.recent = Filter::full();
    }

    pub(super) fn may_contain(&self, namespace: &Namespace) -> bool {
        self.earlier.may_contain(namespace) || self.recent.may_contain(namespace)
    }

    /// Call this before taking a snapshot that is to replace the file.
    pub(super) fn begin_snapshot(&mut self) {
        for (earlier, recent) in self.earlier.0.iter_mut().zip(&mut self.recent.0) {
            *earlier |= std::mem::take(recent);
        }
    }

    /// Call this once the file has only a snapshot with these namespaces, and the records since.
    pub(super) fn install_snapshot(&mut self, snapshot: Filter) {
        self.earlier = snapshot;
    }

    /// Schedules a second check of a namespace. Returns whether the file may have one that had to be checked early instead.
    pub(super) fn schedule_recheck(&mut self, namespace: Namespace, at: Deadline) -> bool {
        let is_full = self.rechecks.len() >= RECHECKS_MAX;
        let oldest = self.rechecks.pop_front_if(|_| is_full);
        self.rechecks.push_back((at, namespace));
        oldest.is_some_and(|(_, oldest)| self.may_contain(&oldest))
    }

    /// Makes the second checks that are due. Returns whether the file may have one of their namespaces.
    pub(super) fn recheck(&mut self, is_due: impl Fn(Deadline) -> bool) -> bool {
        let mut is_found = false;
        while let Some((_, namespace)) = self.rechecks.pop_front_if(|(at, _)| is_due(*at)) {
            is_found |= self.may_contain(&namespace);
        }
        is_found
    }
}
