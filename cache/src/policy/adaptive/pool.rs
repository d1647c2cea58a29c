//! The eviction pool: keeps the lowest-scoring candidates of earlier samples, so that each eviction needs few new ones.
//!
//! # Source
//! Redis' eviction pool (Sanfilippo, "Random notes on improving the Redis LRU algorithm", 2016); keeping the best of a
//! sample for the next one: Psounis, Prabhakar, "A randomized web-cache replacement scheme", INFOCOM 2001.

/// Candidates kept.
const POOL: usize = 16;

/// Victims that may follow a draw without another: as many as a run of a chain has behind its last.
const SPARED_MAX: u32 = 15;

/// The highest place that a number below ranks can name.
const PLACES: u64 = 0xff;

/// A leaf, and how little it is worth.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) score: f32,
    pub(super) depth: u16,
    pub(super) id: u32,
}

impl Candidate {
    /// Whether it goes before `other`: for the lower score, then the greater depth.
    pub(super) fn goes_before(&self, other: &Self) -> bool {
        self.rank() < other.rank()
    }

    /// The same as a number of 48 bits: floats that are not negative are ordered as their bits are.
    fn rank(&self) -> u64 {
        u64::from(self.score.to_bits()) << 16 | u64::from(u16::MAX - self.depth)
    }

    /// The same as an order: the first to go first; of equal ones the lower number.
    pub(super) fn order(&self, other: &Self) -> std::cmp::Ordering {
        let by_score = self.score.total_cmp(&other.score);
        let by_depth = other.depth.cmp(&self.depth);
        by_score.then(by_depth).then(self.id.cmp(&other.id))
    }
}

/// The candidates of one list of leaves.
#[derive(Debug, Default)]
pub(super) struct Pool {
    candidates: Vec<Candidate>,
    /// The request whose scores these are.
    request: u32,
    /// Place of the highest of a full pool, while it is known.
    highest: Option<usize>,
    /// The lowest score after the last draw, and how many more draws that may spare.
    bar: f32,
    spared_left: u32,
}

impl Pool {
    pub(super) fn ids(&self) -> impl Iterator<Item = u32> {
        self.candidates.iter().map(|candidate| candidate.id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Notes the lowest candidate after a draw.
    pub(super) fn drew(&mut self, lowest: Option<Candidate>) {
        self.bar = lowest.map_or(0.0, |lowest| lowest.score);
        self.spared_left = SPARED_MAX;
    }

    /// Whether a candidate may go without a draw, which is counted: one that is worth no more than what the last draw found.
    pub(super) fn spares_a_draw(&mut self, lowest: &Candidate) -> bool {
        let spares = self.spared_left > 0 && lowest.score <= self.bar;
        self.spared_left -= u32::from(spares);
        spares
    }

    /// Scores all candidates anew, once a request; those without a score are no longer candidates.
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

    /// Takes a candidate in; answers the one that has to leave for it, which may be itself.
    pub(super) fn add(&mut self, candidate: Candidate) -> Option<u32> {
        if self.candidates.len() < POOL {
            self.candidates.push(candidate);
            return None;
        }
        let place = match self.highest {
            Some(place) => place,
            None => *self.highest.insert(self.find_highest()?),
        };
        let highest = self.candidates.get_mut(place)?;
        // Mostly none is better than the worst of the best.
        if !candidate.goes_before(highest) {
            return Some(candidate.id);
        }
        self.highest = None;
        Some(std::mem::replace(highest, candidate).id)
    }

    /// The place of the highest, of equal ones the first.
    fn find_highest(&self) -> Option<usize> {
        let highest = self.ranks().map(|(place, rank)| rank | (PLACES - place));
        usize::try_from(PLACES - highest.max()? % (PLACES + 1)).ok()
    }

    /// The place of the lowest, of equal ones the first.
    pub(super) fn lowest(&self) -> Option<(usize, Candidate)> {
        let lowest = self.ranks().map(|(place, rank)| rank | place).min()?;
        let place = usize::try_from(lowest % (PLACES + 1)).ok()?;
        Some((place, *self.candidates.get(place)?))
    }

    /// Places, and ranks with room for a place below: the least of such numbers is found without a branch.
    fn ranks(&self) -> impl Iterator<Item = (u64, u64)> {
        let ranks = self
            .candidates
            .iter()
            .map(|candidate| candidate.rank() << 8);
        (0..).zip(ranks)
    }

    /// Takes the candidate at a place out.
    pub(super) fn remove(&mut self, place: usize) {
        self.highest = None;
        self.candidates.swap_remove(place);
    }

    /// Gives the candidate at a place another score.
    pub(super) fn rescore(&mut self, place: usize, score: f32) {
        if let Some(candidate) = self.candidates.get_mut(place) {
            self.highest = None;
            candidate.score = score;
        }
    }
}
