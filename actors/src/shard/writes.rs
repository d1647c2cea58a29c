//! Counts the writes of blocks that a shard lacked, and estimates how many were the first of their key.
//!
//! A repeated write means that the block was cached before and was lost, whatever the policy and the tiers. Reads cost nothing
//! here, and most writes one comparison.
//!
//! # Source
//! Bar-Yossef et al., *Counting distinct elements in a data stream* (2002): the k minimum values estimator.

use std::collections::BTreeSet;

use ultrakv_cache::BlockKey;

/// Key hashes kept to count the distinct keys written. The count is exact up to here, and then has a standard error of about 2 %.
const HASHES_MAX: u16 = 2048;

/// Writes of blocks that were in no tier, since the shard started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCounts {
    /// The number of writes of blocks that were in no tier.
    pub total: u64,
    /// The number of block writes that the cache did not admit.
    pub rejected: u64,
    /// The estimated number of block writes that were the first of their key.
    pub first: u64,
}

#[derive(Debug, Default)]
pub(super) struct Writes {
    counts: WriteCounts,
    /// The smallest hashes of the keys written, a sample from which the number of distinct keys is estimated.
    hashes: BTreeSet<u64>,
    /// The smallest key hash that was dropped from the sample; `None` until one was.
    bound: Option<u64>,
}

impl Writes {
    pub(super) fn record(&mut self, key: &BlockKey, is_admitted: bool) {
        self.counts.total += 1;
        self.counts.rejected += u64::from(!is_admitted);
        // A key is a digest. Its first bytes may have chosen the shard.
        let [.., a, b, c, d, e, f, g, h] = *key.as_bytes();
        self.sample(u64::from_le_bytes([a, b, c, d, e, f, g, h]));
    }

    fn sample(&mut self, hash: u64) {
        if self.bound.is_none_or(|bound| hash < bound)
            && self.hashes.insert(hash)
            && self.hashes.len() > usize::from(HASHES_MAX)
        {
            self.bound = self.hashes.pop_last();
        }
    }

    fn distinct(&self) -> u64 {
        let estimate = match self.bound {
            None => u64::try_from(self.hashes.len()),
            Some(bound) => u64::try_from((u128::from(HASHES_MAX) << 64) / u128::from(bound.max(1))),
        };
        estimate.unwrap_or(u64::MAX)
    }

    pub(super) fn counts(&self) -> WriteCounts {
        WriteCounts {
            first: self.distinct().min(self.counts.total),
            ..self.counts
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_keys_are_counted_in_bounded_memory() {
        for (keys, error_max) in [(1_000_u64, 0), (100_000, 5_000)] {
            let mut writes = Writes::default();
            for key in (0..keys).chain(0..keys) {
                writes.sample(key.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            }
            assert!(writes.distinct().abs_diff(keys) <= error_max, "{keys}");
            assert!(writes.hashes.len() <= usize::from(HASHES_MAX));
        }
    }
}
