//! Per-class estimates of reuse probability by time since last use, and the Gittins index derived from them.
//!
//! # Source
//! Gittins, "Bandit processes and dynamic allocation indices", 1979: give a scarce resource to the claim with the highest ratio
//! of expected reward to expected time, each at its best stopping time. Counting reuse by age and class, including for evicted
//! blocks: Beckmann, Chen, Cidon, "LHD: improving cache hit rate by maximizing hit density", NSDI 2018. Estimation from censored
//! intervals: Kaplan, Meier, 1958.
#![expect(
    clippy::as_conversions,
    reason = "classes and bins come from the functions that make them, which keep them below the tables' sizes; bins are few, \
              and several tables are walked by one of them"
)]

use std::f32::consts::SQRT_2;

use crate::policy::adaptive::record::{CLASSES, FAMILIES, family, hits_up_to_three};
use crate::policy::price::as_f32;

/// Number of age bins, two per octave: up to a million requests.
pub(super) const BINS: usize = 40;

/// Weight of the prior, in observations. A class's prior is its family's estimate, and a family's prior is the global one.
const PRIOR_WEIGHT: f32 = 16.0;

/// The number of block classes per family, a coarser grouping by hits and children. A family's classes have consecutive numbers.
const CLASSES_PER_FAMILY: usize = CLASSES / FAMILIES;

/// Reuse probability per age bin before any observation.
const UNSEEN: f32 = 0.02;

/// What each of a block's first three hits adds to its Gittins index: this many uses, spread over its age plus [`PRIOR_REQUESTS`]. The
/// counts lag behind traffic whose reuse grows, and then undervalue the blocks that were just hit. Three times as much keeps the finished
/// sessions of agents for too long.
const PRIOR_USES: f32 = 0.015;

/// Requests that are added to a block's age when [`PRIOR_USES`] is divided by it.
const PRIOR_REQUESTS: f32 = 64.0;

/// The bin of an age in requests.
pub(super) fn bin(age: u32) -> usize {
    // Half octaves without a logarithm: a float's exponent is the octave, and its mantissa shows whether it is above the square
    // root of two. Ages that a float rounds are in the last bin.
    const EXPONENT_SHIFT: u32 = f32::MANTISSA_DIGITS - 1;
    const REST: u32 = (1 << EXPONENT_SHIFT) - 1;
    let bits = as_f32(u64::from(age) + 1).to_bits();
    let octave = (bits - 1.0_f32.to_bits()) >> EXPONENT_SHIFT;
    let is_upper = bits & REST > SQRT_2.to_bits() & REST;
    (octave as usize * 2 + usize::from(is_upper)).min(BINS - 1)
}

/// One count for each age bin.
type Counts = [f32; BINS];

/// The reuse intervals of one block class that ended in each age bin: with a use, or censored (no longer tracked).
#[derive(Clone, Copy)]
struct Observations {
    used: Counts,
    censored: Counts,
}

impl Observations {
    const NONE: Self = Self {
        used: [0.0; BINS],
        censored: [0.0; BINS],
    };
}

/// Summary reuse statistics of one class of blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClassSummary {
    /// Uses of the class's blocks, with older ones decayed.
    pub(super) uses: f32,
    /// Blocks and ghosts in the class as of the last rebuild, estimated from a sample.
    pub(super) alive: f32,
    /// The class's Gittins index: the expected uses per block and request, right after a use.
    pub(super) index: f32,
}

/// The reuse observations of each block class, and the Gittins indices computed from them.
pub(super) struct Curves {
    seen: Vec<Observations>,
    /// Whether each block class has reuse observations. The others use their family's estimate.
    is_seen: Vec<bool>,
    /// Open reuse intervals as of the last rebuild: a sample, scaled to the population.
    alive: Vec<Counts>,
    index: Vec<Counts>,
    /// The start of each age bin (as age plus one), and its width.
    starts: Counts,
    widths: Counts,
    /// Reciprocals of the age bins' widths, because multiplying is faster than dividing.
    inverse_widths: Counts,
    /// Weight of a new observation of reuse. It grows, so that older ones decay without being updated.
    weight: f32,
}

impl Curves {
    pub(super) fn new() -> Self {
        let start = |bin: usize| 2.0_f32.powf(as_f32(bin as u64) / 2.0);
        let starts: Counts = std::array::from_fn(start);
        let widths: Counts = std::array::from_fn(|bin| start(bin + 1) - start(bin));
        let mut curves = Self {
            seen: vec![Observations::NONE; CLASSES],
            is_seen: vec![false; CLASSES],
            alive: vec![[0.0; BINS]; CLASSES],
            index: vec![[0.0; BINS]; CLASSES],
            starts,
            widths,
            inverse_widths: widths.map(|width| 1.0 / width),
            weight: 1.0,
        };
        curves.rebuild();
        curves
    }

    /// Records that a block of this class was used at this age.
    pub(super) fn record_use(&mut self, class: usize, age: u32) {
        self.is_seen[class] = true;
        self.seen[class].used[bin(age)] += self.weight;
    }

    /// Records that tracking of a block of this class ended at this age, without a use.
    pub(super) fn record_censored(&mut self, class: usize, age: u32) {
        self.is_seen[class] = true;
        self.seen[class].censored[bin(age)] += self.weight;
    }

    /// Returns the Gittins index of a class at an age: expected uses per block and request. Interpolates between bin starts, so that blocks
    /// of different ages in one bin differ.
    pub(super) fn index(&self, class: usize, age: u32) -> f32 {
        let bin = bin(age);
        let index = &self.index[class];
        let next = index[(bin + 1).min(BINS - 1)];
        let into = (as_f32(u64::from(age) + 1) - self.starts[bin]) * self.inverse_widths[bin];
        index[bin] + (next - index[bin]) * into.min(1.0)
    }

    /// Returns a class's statistics, if it has observations.
    pub(super) fn seen(&self, class: usize) -> Option<ClassSummary> {
        let sum = |counts: &Counts| counts.iter().sum::<f32>() / self.weight;
        self.is_seen[class].then(|| ClassSummary {
            uses: sum(&self.seen[class].used),
            alive: sum(&self.alive[class]),
            index: self.index(class, 0),
        })
    }

    /// Multiplies the weight of all past observations by `by`.
    pub(super) fn decay(&mut self, by: f32) {
        self.weight /= by;
        if self.weight > 1e6 {
            for seen in &mut self.seen {
                let counts = seen.used.iter_mut().chain(&mut seen.censored);
                counts.for_each(|count| *count /= self.weight);
            }
            self.weight = 1.0;
        }
    }

    /// Resets the counts of open reuse intervals.
    pub(super) fn reset_alive(&mut self) {
        let alive = self.alive.iter_mut().zip(&self.is_seen);
        let seen = alive.filter(|(_, is_seen)| **is_seen);
        seen.for_each(|(alive, _)| *alive = [0.0; BINS]);
    }

    /// Records `count` blocks of this class that are still unused at this age.
    pub(super) fn record_alive(&mut self, class: usize, age: u32, count: f32) {
        self.is_seen[class] = true;
        self.alive[class][bin(age)] += count * self.weight;
    }

    /// Recomputes the Gittins indices from the reuse observations.
    pub(super) fn rebuild(&mut self) {
        let mut all = HazardCounts::default();
        let mut families = [HazardCounts::default(); FAMILIES];
        for class in (0..CLASSES).filter(|class| self.is_seen[*class]) {
            families[family(class)].add(&self.seen[class], &self.alive[class]);
        }
        families.iter().for_each(|family| all.merge(family));
        let unseen = [UNSEEN; BINS];
        let of_all = all.estimate(&unseen, self.weight);
        // Families without observations all share one index.
        let of_unseen = HazardCounts::default().estimate(&of_all, self.weight);
        let index_of_unseen = gittins(&of_unseen, &self.widths);
        for (at, hazard) in families.iter().enumerate() {
            let classes = at * CLASSES_PER_FAMILY..(at + 1) * CLASSES_PER_FAMILY;
            if !self.is_seen[classes.clone()].contains(&true) {
                self.index[classes].fill(index_of_unseen);
                continue;
            }
            let of_family = hazard.estimate(&of_all, self.weight);
            let index_of_family = gittins(&of_family, &self.widths);
            for class in classes {
                if !self.is_seen[class] {
                    self.index[class] = index_of_family;
                    continue;
                }
                let mut hazard = HazardCounts::default();
                hazard.add(&self.seen[class], &self.alive[class]);
                let probability = hazard.estimate(&of_family, self.weight);
                self.index[class] = gittins(&probability, &self.widths);
            }
        }
        let prior = self.starts.map(|age| PRIOR_USES / (age + PRIOR_REQUESTS));
        for (class, index) in self.index.iter_mut().enumerate() {
            let hits = f32::from(hits_up_to_three(class));
            for bin in 0..BINS {
                index[bin] += hits * prior[bin];
            }
        }
    }
}

/// For each age bin, how many reuse intervals reached it and how many ended there with a use.
#[derive(Clone, Copy)]
struct HazardCounts {
    used: Counts,
    reached: Counts,
}

impl Default for HazardCounts {
    fn default() -> Self {
        Self {
            used: [0.0; BINS],
            reached: [0.0; BINS],
        }
    }
}

impl HazardCounts {
    fn add(&mut self, seen: &Observations, alive: &Counts) {
        let mut beyond = 0.0;
        for bin in (0..BINS).rev() {
            // Intervals censored in this bin were at risk for half of it.
            let censored = seen.censored[bin] + alive[bin];
            self.reached[bin] += beyond + seen.used[bin] + censored / 2.0;
            self.used[bin] += seen.used[bin];
            beyond += seen.used[bin] + censored;
        }
    }

    fn merge(&mut self, other: &Self) {
        for bin in 0..BINS {
            self.used[bin] += other.used[bin];
            self.reached[bin] += other.reached[bin];
        }
    }

    /// Estimates the reuse probability per age bin, shrunk towards `prior`.
    fn estimate(&self, prior: &Counts, weight: f32) -> Counts {
        let mut probability = [0.0; BINS];
        let prior_weight = PRIOR_WEIGHT * weight;
        let used = smooth(&self.used);
        let reached = smooth(&self.reached);
        for bin in 0..BINS {
            probability[bin] =
                (used[bin] + prior_weight * prior[bin]) / (reached[bin] + prior_weight);
        }
        probability
    }
}

/// Smooths counts with the kernel (1/4, 1/2, 1/4).
fn smooth(counts: &Counts) -> Counts {
    const LAST: usize = BINS - 1;
    let near = |colder: f32, bin: f32, hotter: f32| (colder + hotter) / 4.0 + bin / 2.0;
    let mut smooth = [0.0; BINS];
    for bin in 1..LAST {
        smooth[bin] = near(counts[bin - 1], counts[bin], counts[bin + 1]);
    }
    smooth[0] = near(counts[0], counts[0], counts[1]);
    smooth[LAST] = near(counts[LAST - 1], counts[LAST], counts[LAST]);
    smooth
}

/// Computes the Gittins index at each bin: the best ratio of reuse probability to expected waiting time, over all stopping times.
/// Works backwards from the last bin, extending the horizon while the following segment has a better ratio.
fn gittins(probability: &Counts, widths: &Counts) -> Counts {
    let mut index = [0.0; BINS];
    // Stack of the following segments, nearest last: expected uses, expected time and survival probability of each.
    let mut ahead = [(0.0_f32, 0.0_f32, 0.0_f32); BINS];
    let mut count = 0;
    for bin in (0..BINS).rev() {
        let used = probability[bin].clamp(0.0, 1.0);
        let mut uses = used;
        let mut time = widths[bin] * (1.0 - used / 2.0);
        let mut survives = 1.0 - used;
        while count > 0 {
            let (next_uses, next_time, next_survives) = ahead[count - 1];
            if next_uses * time <= uses * next_time {
                break;
            }
            uses += survives * next_uses;
            time += survives * next_time;
            survives *= next_survives;
            count -= 1;
        }
        index[bin] = uses / time;
        ahead[count] = (uses, time, survives);
        count += 1;
    }
    index
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bins_are_half_octaves() {
        let mut last = 0;
        for age in 0..2_000_000_u32 {
            let expected = (2.0 * f64::from(age + 1).log2() + 1e-9).floor();
            let bin = bin(age);
            assert!(
                (f64::from(u32::try_from(bin).unwrap()) - expected.min(39.0)).abs() < 0.5,
                "{age}"
            );
            assert!(last <= bin);
            last = bin;
        }
    }

    /// Reference implementation that tries every stopping time.
    fn naive(probability: &Counts, widths: &Counts, from: usize) -> f32 {
        let (mut uses, mut time, mut alive, mut best) = (0.0, 0.0, 1.0, 0.0_f32);
        for bin in from..BINS {
            uses += alive * probability[bin];
            time += alive * widths[bin] * (1.0 - probability[bin] / 2.0);
            alive *= 1.0 - probability[bin];
            best = best.max(uses / time);
        }
        best
    }

    #[test]
    fn index_is_the_best_over_all_stopping_times() {
        let mut rng = crate::policy::rng::SplitMix64::new(7);
        let curves = Curves::new();
        for _ in 0..500 {
            let probability: Counts = std::array::from_fn(|_| {
                let random = as_f32(rng.next() >> 40) / 16_777_216.0;
                random * random * random
            });
            let index = gittins(&probability, &curves.widths);
            for (bin, index) in index.iter().enumerate() {
                let naive = naive(&probability, &curves.widths, bin);
                assert!(
                    (index - naive).abs() <= naive * 1e-4,
                    "{bin}: {index} {naive}"
                );
            }
        }
    }

    #[test]
    fn a_class_that_comes_back_after_a_while_is_worth_more_as_that_time_nears() {
        let mut curves = Curves::new();
        for _ in 0..1_000 {
            curves.record_use(0, 100);
            (0..9).for_each(|_| curves.record_censored(0, 5_000));
        }
        curves.rebuild();
        assert!(curves.index(0, 0) < curves.index(0, 60));
        assert!(curves.index(0, 400) < curves.index(0, 60) / 20.0);
    }

    #[test]
    fn unseen_class_uses_its_family_or_the_global_estimate() {
        let mut curves = Curves::new();
        let other = 2 * CLASSES_PER_FAMILY;
        let prior = curves.index(other, 50);
        (0..1_000).for_each(|_| curves.record_use(1, 100));
        curves.rebuild();
        let index = |class: usize| curves.index(class, 50).to_bits();
        assert_eq!(index(0), index(CLASSES_PER_FAMILY - 1));
        assert_eq!(index(CLASSES_PER_FAMILY), index(other));
        assert!(prior * 5.0 < curves.index(other, 50));
    }

    #[test]
    fn hits_count_for_a_block_before_anything_is_learned() {
        let curves = Curves::new();
        assert!(curves.index(0, 50) < curves.index(CLASSES - 1, 50));
    }
}
