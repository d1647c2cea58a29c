//! The eviction pool: keeps the lowest-scoring candidates of earlier samples, so that each eviction needs few new ones.
//!
//! # Source
//! Redis' eviction pool (Sanfilippo, "Random notes on improving the Redis LRU algorithm", 2016); keeping the best of a
//! sample for the next one: Psounis, Prabhakar, "A randomized web-cache replacement scheme", INFOCOM 2001.

/// The number of eviction candidates that the pool keeps.
const POOL: usize = 16;

/// Most victims that may be taken from the pool without drawing a new sample: the number of blocks in a run besides its last.
const SKIPPED_DRAWS_MAX: u32 = 15;

/// Mask of the pool position, which is packed into the low bits of a rank.
const POSITION_MASK: u64 = 0xff;

/// A leaf with its eviction score.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) score: f32,
    pub(super) depth: u16,
    pub(super) id: u32,
}

impl Candidate {
    /// Whether this candidate is evicted before `other`: lower score first, then greater depth.
    pub(super) fn evicts_before(&self, other: &Self) -> bool {
        self.rank() < other.rank()
    }

    /// The eviction order as a 48-bit number. Non-negative floats sort like their bits.
    fn rank(&self) -> u64 {
        u64::from(self.score.to_bits()) << 16 | u64::from(u16::MAX - self.depth)
    }

    /// Compares by eviction order, breaking ties by the lower id.
    pub(super) fn order(&self, other: &Self) -> std::cmp::Ordering {
        let by_score = self.score.total_cmp(&other.score);
        let by_depth = other.depth.cmp(&self.depth);
        by_score.then(by_depth).then(self.id.cmp(&other.id))
    }
}

/// The pool of eviction candidates from one list of leaves.
#[derive(Debug, Default)]
pub(super) struct Pool {
    candidates: Vec<Candidate>,
    /// The number of the request for which the candidates' scores were computed.
    request: u32,
    /// Cached position of the highest candidate in a full pool.
    highest: Option<usize>,
    /// The lowest score after the last random draw of candidates, and how many more draws may be skipped.
    threshold: f32,
    skips_left: u32,
}

impl Pool {
    pub(super) fn ids(&self) -> impl Iterator<Item = u32> {
        self.candidates.iter().map(|candidate| candidate.id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Records the lowest candidate after a draw.
    pub(super) fn record_draw(&mut self, lowest: Option<Candidate>) {
        self.threshold = lowest.map_or(0.0, |lowest| lowest.score);
        self.skips_left = SKIPPED_DRAWS_MAX;
    }

    /// Whether `lowest` may be evicted without a new draw: it scores no higher than the last draw's best. Uses up one of the
    /// allowed skips.
    pub(super) fn try_skip_draw(&mut self, lowest: &Candidate) -> bool {
        let can_skip = self.skips_left > 0 && lowest.score <= self.threshold;
        self.skips_left -= u32::from(can_skip);
        can_skip
    }

    /// Rescores all candidates, once per request, and drops those without a score.
    pub(super) fn refresh(&mut self, request: u32, score: impl Fn(u32) -> Option<f32>) {
        if std::mem::replace(&mut self.request, request) != request {
            self.highest = None;
            self.candidates
                .retain_mut(|candidate| match score(candidate.id) {
                    Some(score) => {
                        candidate.score = score;
                        true
                    }
                    None => false,
                });
        }
    }

    /// Adds a candidate. If the pool is full, returns the id that is dropped, which may be the new one.
    pub(super) fn add(&mut self, candidate: Candidate) -> Option<u32> {
        if self.candidates.len() < POOL {
            self.candidates.push(candidate);
            return None;
        }
        let position = match self.highest {
            Some(position) => position,
            None => *self.highest.insert(self.find_highest()?),
        };
        let highest = self.candidates.get_mut(position)?;
        // Usually the new one is no better than the pool's worst.
        if !candidate.evicts_before(highest) {
            return Some(candidate.id);
        }
        self.highest = None;
        Some(std::mem::replace(highest, candidate).id)
    }

    /// Returns the position of the highest candidate; on a tie, the first.
    fn find_highest(&self) -> Option<usize> {
        let highest = self
            .ranks()
            .map(|(position, rank)| rank | (POSITION_MASK - position));
        usize::try_from(POSITION_MASK - highest.max()? % (POSITION_MASK + 1)).ok()
    }

    /// Returns the lowest candidate and its position; on a tie, the first.
    pub(super) fn lowest(&self) -> Option<(usize, Candidate)> {
        let lowest = self.ranks().map(|(position, rank)| rank | position).min()?;
        let position = usize::try_from(lowest % (POSITION_MASK + 1)).ok()?;
        Some((position, *self.candidates.get(position)?))
    }

    /// Yields positions with their ranks, shifted so that the position fits in the low bits. The minimum is then found without
    /// branches.
    fn ranks(&self) -> impl Iterator<Item = (u64, u64)> {
        let ranks = self
            .candidates
            .iter()
            .map(|candidate| candidate.rank() << 8);
        (0..).zip(ranks)
    }

    /// Removes the candidate at a position.
    pub(super) fn remove(&mut self, position: usize) {
        self.highest = None;
        self.candidates.swap_remove(position);
    }

    /// Changes the score of the candidate at a position.
    pub(super) fn rescore(&mut self, position: usize, score: f32) {
        if let Some(candidate) = self.candidates.get_mut(position) {
            self.highest = None;
            candidate.score = score;
        }
    }
}
