//! The members of a sorted set: their scores by name, and their order by score and then by name.

use std::ops::Range;

use bytes::Bytes;
use indexmap::IndexMap;

/// A change moves at most this many members, and a rank adds up the lengths of the leaves.
const LEAF_MEMBERS_MAX: usize = 512;

type Scored = (Bytes, f64);

#[derive(Clone, Debug, Default)]
pub(in crate::resp) struct Ranked {
    scores: IndexMap<Bytes, f64>,
    /// All members in order. No leaf is empty.
    leaves: Vec<Vec<Scored>>,
}

impl PartialEq for Ranked {
    fn eq(&self, other: &Self) -> bool {
        self.scores == other.scores
    }
}

fn precedes(member: &[u8], score: f64) -> impl Fn(&[u8], f64) -> bool {
    move |other, its_score| (its_score, other) < (score, member)
}

impl Ranked {
    pub(in crate::resp) const fn scores(&self) -> &IndexMap<Bytes, f64> {
        &self.scores
    }

    pub(in crate::resp) fn len(&self) -> usize {
        self.scores.len()
    }

    /// The leaf and the index in it of the first member that is not before, or else the end of the last leaf.
    fn find(&self, is_before: impl Fn(&[u8], f64) -> bool) -> (usize, usize) {
        let is_before = |it: &Scored| is_before(&it.0, it.1);
        let leaf = self
            .leaves
            .partition_point(|it| it.last().is_some_and(is_before));
        let leaf = leaf.min(self.leaves.len().saturating_sub(1));
        (
            leaf,
            self.leaves
                .get(leaf)
                .map_or(0, |it| it.partition_point(is_before)),
        )
    }

    /// The number of members at the start of the order for which `is_before` holds.
    pub(in crate::resp) fn partition_point(&self, is_before: impl Fn(&[u8], f64) -> bool) -> usize {
        let (leaf, index) = self.find(is_before);
        self.leaves.iter().take(leaf).map(Vec::len).sum::<usize>() + index
    }

    pub(in crate::resp) fn rank(&self, member: &[u8]) -> Option<usize> {
        Some(self.partition_point(precedes(member, *self.scores.get(member)?)))
    }

    pub(in crate::resp) fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = &Scored> {
        let mut skipped = ranks.start;
        let leaves = self.leaves.iter().flat_map(move |leaf| {
            let (before, rest) = leaf.split_at(skipped.min(leaf.len()));
            skipped -= before.len();
            rest
        });
        leaves.take(ranks.len())
    }

    /// Returns the member's old score.
    pub(super) fn insert(&mut self, member: &Bytes, score: f64) -> Option<f64> {
        let (index, old) = self.scores.insert_full(member.clone(), score);
        if let Some(old) = old {
            self.unlink(member, old);
        }
        let member = self
            .scores
            .get_index(index)
            .map_or(member, |it| it.0)
            .clone();
        let (at, index) = self.find(precedes(&member, score));
        match self.leaves.get_mut(at) {
            None => self.leaves.push(vec![(member, score)]),
            Some(leaf) => {
                leaf.insert(index, (member, score));
                if leaf.len() == LEAF_MEMBERS_MAX {
                    let upper = leaf.split_off(LEAF_MEMBERS_MAX / 2);
                    leaf.shrink_to_fit();
                    self.leaves.insert(at + 1, upper);
                }
            }
        }
        old
    }

    pub(super) fn remove(&mut self, member: &[u8]) -> bool {
        let score = self.scores.swap_remove(member);
        score.inspect(|score| self.unlink(member, *score)).is_some()
    }

    fn unlink(&mut self, member: &[u8], score: f64) {
        let (at, index) = self.find(precedes(member, score));
        let Some((leaf, later)) = self.leaves[at..].split_first_mut() else {
            return;
        };
        leaf.remove(index);
        if leaf.is_empty() {
            self.leaves.remove(at);
        } else if let Some(next) = later
            .first_mut()
            .filter(|it| leaf.len() + it.len() < LEAF_MEMBERS_MAX / 4)
        {
            leaf.append(next);
            self.leaves.remove(at + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_and_ranges_agree_with_sorting_while_leaves_split_and_merge() {
        let (mut random, mut ranked) = (fastrand::Rng::with_seed(1), Ranked::default());
        for removals_in_10 in [1, 5, 10] {
            for _ in 0..12_000 {
                let member = Bytes::from(random.u32(..4_000).to_string());
                if random.u8(..10) < removals_in_10 {
                    ranked.remove(&member);
                } else {
                    ranked.insert(&member, random.i8(..).into());
                }
            }
            let mut sorted = Vec::from_iter(ranked.scores.clone());
            sorted.sort_by(|one, other| one.1.total_cmp(&other.1).then(one.0.cmp(&other.0)));
            assert!(ranked.range(0..sorted.len()).eq(&sorted));
            assert!(ranked.range(70..90).eq(&sorted[70..90]));
            assert!(
                (0..)
                    .zip(&sorted)
                    .all(|(rank, it)| ranked.rank(&it.0) == Some(rank))
            );
        }
    }
}
