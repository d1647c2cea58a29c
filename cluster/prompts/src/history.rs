//! What became of the prefixes of recent prompts, in a table of fixed size. It is never asked where a block is.

use std::sync::LazyLock;

use ultrakv_base::to_usize;
use ultrakv_cache::Now;

/// A prefix has an entry if its length is a step from the last one that has: a block, or this fraction of the length.
const STEP_DIVISOR: usize = 64;
/// The entries that a prefix may take. The one that was unused for longest is replaced.
const WAYS: usize = 4;
/// An entry takes 32 bytes, so the table takes a thousandth of the node's budget, within these limits.
const BUDGET_BYTES_PER_ENTRY: u64 = 32 << 10;
const ENTRIES_MIN: u64 = 1 << 18;
const ENTRIES_MAX: u64 = 1 << 24;
/// A history that reaches back this far may call a prefix new.
const COMPLETE_MS: u64 = 600_000;

/// The holder of a prefix that nobody has tried to store, and of one that was declined.
pub(crate) const NOT_SAVED: u64 = 0;
pub(crate) const DECLINED: u64 = 1;

static DEPTHS: LazyLock<Vec<usize>> = LazyLock::new(|| {
    let next = |depth: &usize| Some(depth + (depth / STEP_DIVISOR).max(1));
    let depths = std::iter::successors(Some(0), next);
    depths.take_while(|depth| *depth < 1 << 24).collect()
});

/// The depths and hashes of those blocks that get entries, of a part of a chain that begins at depth `first`. The last block gets one.
pub(crate) fn steps(hashes: &[u64], first: usize) -> impl Iterator<Item = (usize, u64)> {
    let last = (first + hashes.len()).saturating_sub(1);
    let depths = &DEPTHS[DEPTHS.partition_point(|it| *it < first)..];
    let depths = depths.iter().copied().take_while(move |it| *it < last);
    let depths = depths.chain([last]);
    depths.filter_map(move |depth| Some((depth, *hashes.get(depth.checked_sub(first)?)?)))
}

/// What is known of a prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) used: Now,
    /// 0 if it does not.
    pub(crate) expires: Now,
    /// A digest of the incarnation that stored it, [`NOT_SAVED`] or [`DECLINED`].
    pub(crate) holder: u64,
}

#[derive(Debug)]
pub(crate) struct History {
    /// Each has a key and the fields of an [`Entry`]. As plain zeros they take no memory until they are written.
    rows: Vec<[u64; 4]>,
    /// Until then, a prefix without an entry may have been seen lately.
    incomplete_until: Now,
}

impl History {
    pub(crate) fn new(budget_bytes: u64) -> Self {
        let entries = (budget_bytes / BUDGET_BYTES_PER_ENTRY).clamp(ENTRIES_MIN, ENTRIES_MAX);
        Self {
            rows: vec![[0; 4]; 1 << entries.ilog2()],
            incomplete_until: Now(0),
        }
    }

    /// Records that prefixes which were used lately are missing.
    pub(crate) const fn lose(&mut self, now: Now) {
        self.incomplete_until = now.add_ms(COMPLETE_MS);
    }

    pub(crate) fn is_complete(&self, now: Now) -> bool {
        now >= self.incomplete_until
    }

    fn ways(&self, key: u64) -> std::ops::Range<usize> {
        let first = to_usize(key >> 8) & (self.rows.len() - WAYS);
        first..first + WAYS
    }

    pub(crate) fn get(&self, key: u64) -> Option<Entry> {
        let mut rows = self.rows.get(self.ways(key))?.iter();
        let [_, used, expires, holder] = *rows.find(|[own, ..]| *own == key)?;
        Some(Entry {
            used: Now(used),
            expires: Now(expires),
            holder,
        })
    }

    pub(crate) fn set(&mut self, key: u64, entry: Entry) {
        let ways = self.ways(key);
        let rows = self.rows.get_mut(ways).into_iter().flatten();
        let Some(row) = rows.min_by_key(|[own, used, ..]| (*own != key, *own != 0, *used)) else {
            return;
        };
        let [other, used, ..] =
            std::mem::replace(row, [key, entry.used.0, entry.expires.0, entry.holder]);
        // Some sets overflow by chance long before the table is full.
        let is_crowded = || self.rows.iter().take(256).all(|[key, ..]| *key != 0);
        if other != key
            && other != 0
            && entry.used.since_ms(Now(used)) < COMPLETE_MS / 10
            && is_crowded()
        {
            self.lose(entry.used);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_chains_have_few_steps_and_their_parts_have_the_same() {
        let hashes = Vec::from_iter(0..8_000);
        let whole = Vec::from_iter(steps(&hashes, 0));
        assert!(whole.len() < 450 && whole.iter().all(|(depth, hash)| hashes[*depth] == *hash));
        assert!(whole.ends_with(&Vec::from_iter(steps(&hashes[5_000..], 5_000))));
        assert_eq!(whole.last(), Some(&(7_999, 7_999)));
        assert_eq!(steps(&[], 3).count(), 0);
    }

    #[test]
    fn a_table_that_overflows_within_a_minute_is_incomplete() {
        let mut history = History::new(0);
        let fill = |history: &mut History, keys: std::ops::Range<u64>| {
            keys.for_each(|key| {
                history.set(
                    xxhash_rust::xxh3::xxh3_64(&key.to_le_bytes()),
                    Entry::default(),
                )
            });
        };
        fill(&mut history, 0..ENTRIES_MIN / 2);
        assert!(history.is_complete(Now(1)));
        fill(&mut history, 0..4 * ENTRIES_MIN);
        assert!(!history.is_complete(Now(1)) && history.is_complete(Now(COMPLETE_MS)));
    }
}
