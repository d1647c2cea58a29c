//! Prompts as digests of their prefixes, and an estimate of the prefixes that a K/V cache holds.
//!
//! There is no tokenizer: sizes are bytes of the [decoded](super::decoded) prompt.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use ultrakv_base::{DebugUnwrap as _, to_u64};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The minimum distance in bytes between two prefix digests of a prompt: about 64 tokens of English.
const STEP_BYTES_MIN: u64 = 256;
/// The distance to the next prefix digest is at least the prefix length divided by this, so that any prompt has few digests.
const STEP_DIVISOR: u64 = 64;

/// The byte offsets in a prompt at which prefix digests are taken, in ascending order.
static ENDS: LazyLock<Vec<u64>> = LazyLock::new(|| {
    let next = |end: &u64| Some(end + STEP_BYTES_MIN.max(end / STEP_DIVISOR));
    let ends = std::iter::successors(Some(STEP_BYTES_MIN), next);
    ends.take_while(|end| *end < 1 << 32).collect()
});

/// The digests of a prompt's prefixes, from the shortest to the whole prompt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Prefixes {
    pub(super) digests: Vec<u64>,
    pub(super) bytes: u64,
}

impl Prefixes {
    /// Computes the prefix digests of a prompt. Prompts with different seeds share no digest.
    pub(super) fn new(seed: u64, text: &[u8]) -> Self {
        let mut digests = Vec::new();
        let mut start = 0;
        for end in &*ENDS {
            let end = usize::try_from(*end).map_or(text.len(), |end| end.min(text.len()));
            let before = digests.last().copied().unwrap_or(seed);
            let step = text.get(start..end).debug_unwrap_or_default();
            digests.push(xxh3_64_with_seed(step, before));
            start = end;
            if end == text.len() {
                break;
            }
        }
        let bytes = to_u64(start);
        Self { digests, bytes }
    }

    /// Returns the length in bytes of the prefix that the first `steps` digests cover.
    fn bytes_of(&self, steps: usize) -> u64 {
        let end = steps.checked_sub(1).and_then(|last| ENDS.get(last));
        end.map_or(0, |end| self.bytes.min(*end))
    }
}

/// The last use of a prompt prefix, in the router's model of a cache.
#[derive(Clone, Copy, Debug)]
struct Use {
    /// The cache's count of written bytes, [`Cache::written`], when the prefix was last used.
    written: u64,
    host: u64,
}

/// The router's estimate of how long a prefix of a prompt is in a cache.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Match {
    /// The number of the prompt's leading digests that were ever added to the cache; `given` is that prefix's length in bytes.
    pub(super) steps: usize,
    pub(super) given: u64,
    /// The length in bytes of the prefix that the cache probably still holds.
    pub(super) held: u64,
    /// The digest of the machine that computed the prefix that is still cached.
    pub(super) host: u64,
    /// A probe for learning the cache's capacity: a byte offset well inside the known prefix, and its age. The response's cached token
    /// count shows whether it was still cached. `None` if the known prefix is short.
    pub(super) check: Option<(u64, u64)>,
}

/// The router's model of a server's or the shared LRU prefix cache. A prefix's age is the number of bytes written since its last use.
#[derive(Debug)]
pub(super) struct Cache {
    young: BTreeMap<u64, Use>,
    /// The previous generation of prefix digests, dropped when `young` is full again.
    old: BTreeMap<u64, Use>,
    digests_max: usize,
    written: u64,
    /// The estimated capacity in bytes: a prefix counts as evicted once this many bytes were written since its last use.
    pub(super) capacity: u64,
}

impl Cache {
    pub(super) const fn new(digests_max: usize, capacity: u64) -> Self {
        Self {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
            digests_max,
            written: 0,
            capacity,
        }
    }

    fn get(&self, digest: &u64) -> Option<&Use> {
        self.young.get(digest).or_else(|| self.old.get(digest))
    }

    fn age(&self, digest: &u64) -> Option<u64> {
        Some(self.written - self.get(digest)?.written)
    }

    pub(super) fn find(&self, prompt: &Prefixes) -> Match {
        // A prefix is used whenever a longer one is, so ages rise along a prompt.
        let digests = prompt.digests.as_slice();
        let steps_below =
            |limit| digests.partition_point(|it| self.age(it).is_some_and(|age| age < limit));
        let steps = steps_below(u64::MAX);
        let held = steps_below(self.capacity);
        let last = |steps: usize| digests.get(steps.checked_sub(1)?);
        let given = prompt.bytes_of(steps);
        // Tokens are not spread evenly over bytes, and servers cache whole blocks.
        let inside = ENDS.partition_point(|end| *end <= given / 4 * 3);
        let age = last(inside).and_then(|digest| self.age(digest));
        let age = age.filter(|_| inside >= 2 && given >= prompt.bytes / 4);
        Match {
            steps,
            given,
            held: prompt.bytes_of(held),
            host: last(held)
                .and_then(|it| self.get(it))
                .map_or(0, |it| it.host),
            check: age.map(|age| (prompt.bytes_of(inside), age)),
        }
    }

    /// Records that a server on `host` computes what the cache lacks of a prompt.
    pub(super) fn add(&mut self, prompt: &Prefixes, host: u64) {
        let found = self.find(prompt);
        self.written += prompt.bytes - found.held;
        // A chain continues on the node that has most of it.
        let is_continued = found.held > prompt.bytes / 2;
        let used = Use {
            written: self.written,
            host: if is_continued { found.host } else { host },
        };
        if self.young.len() + prompt.digests.len() > self.digests_max {
            self.old = std::mem::take(&mut self.young);
        }
        (self.young).extend(prompt.digests.iter().map(|digest| (*digest, used)));
    }

    pub(super) fn remove(&mut self, digests: &[u64]) {
        for digest in digests {
            self.young.remove(digest);
            self.old.remove(digest);
        }
    }

    /// Whether a hit or miss on a prefix of this age contradicts the cache's estimated capacity.
    pub(super) const fn is_unexpected(&self, age: u64, is_hit: bool) -> bool {
        is_hit == (age >= self.capacity)
    }

    /// Adjusts the estimated capacity. A hit proves a lower bound. A miss can have other causes, so it lowers the estimate by one
    /// step only.
    pub(super) fn learn(&mut self, age: u64, is_hit: bool) {
        if self.is_unexpected(age, is_hit) {
            self.capacity = if is_hit {
                age.saturating_add(age / 2 + STEP_BYTES_MIN)
            } else {
                self.capacity.min(self.written) / 5 * 4
            };
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds a test prompt with one KiB of text for each number in `parts`; equal numbers give equal text.
    pub(in super::super) fn prompt(parts: impl IntoIterator<Item = u32>) -> Prefixes {
        let parts: Vec<_> = parts.into_iter().map(|it| format!("{it:<1024}")).collect();
        Prefixes::new(0, parts.concat().as_bytes())
    }

    #[test]
    fn a_long_prompt_has_few_digests_and_is_matched_closely() {
        let (mut cache, long) = (Cache::new(1_000, u64::MAX), prompt(0..4_000));
        assert!(long.digests.len() < 450);
        cache.add(&prompt(0..3_000), 0);
        assert!((2_950..=3_000).contains(&(cache.find(&long).held / 1_024)));
    }

    #[test]
    fn seeds_distinguish_prompts() {
        assert_ne!(Prefixes::new(0, b"a"), Prefixes::new(1, b"a"));
    }

    #[test]
    fn memory_is_bounded_and_the_latest_prompts_are_kept() {
        let mut cache = Cache::new(100, u64::MAX);
        (0..500).for_each(|number| cache.add(&prompt([number]), 0));
        assert!(cache.young.len() + cache.old.len() <= 200);
        assert_eq!(
            [0, 499].map(|it| cache.find(&prompt([it])).held),
            [0, 1_024]
        );
    }
}
