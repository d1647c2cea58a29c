//! Estimates the probability that a conversation resumes within a given time, from how long it has been idle.
//!
//! # Source
//! Idle periods are counted by age and class, including unfinished ones: Kaplan, Meier, "Nonparametric estimation from incomplete
//! observations", 1958. The adaptive policy uses the same estimator with ages in requests. Here they are in milliseconds, because
//! prefetching must predict a time and not an order.
#![expect(
    clippy::indexing_slicing,
    reason = "classes and bins come from the functions that make them, which keep them below the tables' sizes"
)]

use crate::policy::as_f64;

/// Number of idle-time bins, two per octave: up to 17 minutes, with all longer times in the last.
pub(super) const BINS: usize = 40;

/// The number of conversation classes, by turns and length.
const CLASSES: usize = TURNS * DEPTHS;
const TURNS: usize = 4;
const DEPTHS: usize = 3;

/// Weight, in observations, of the global estimate that serves as each class's prior.
const PRIOR_WEIGHT: f64 = 16.0;

/// The probability that a conversation resumes in an idle-time bin, before any observation.
const UNSEEN: f64 = 0.0;

/// Decay factor applied to past observations at each estimate.
const DECAY: f64 = 0.98;

/// The class of a conversation, by its number of turns and blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Class(usize);

impl Class {
    /// Returns the class for a number of turns and blocks. A conversation with several turns is more likely to continue.
    pub(super) const fn of(turns: u32, blocks: usize) -> Self {
        let turns = match turns {
            0..=1 => 0,
            2 => 1,
            3..=4 => 2,
            5.. => 3,
        };
        let depth = match blocks {
            0..=7 => 0,
            8..=31 => 1,
            32.. => 2,
        };
        Self(turns * DEPTHS + depth)
    }
}

/// The start of a histogram bin, in milliseconds.
pub(super) fn bin_start_ms(bin: usize) -> u64 {
    let octave = 1_u64 << (bin / 2).min(62);
    // A half octave up is a factor of the square root of two: 181 / 128.
    let start = if bin.is_multiple_of(2) {
        octave
    } else {
        octave * 181 / 128
    };
    start - 1
}

/// Returns the bin of an idle time.
pub(super) fn bin(ms: u64) -> usize {
    let starts = (1..BINS).map(bin_start_ms);
    // A linear scan of forty numbers. A logarithm would have to agree with the bin starts to the last bit.
    starts.take_while(|start| *start <= ms).count()
}

type Counts = [f64; BINS];

/// The idle periods of one conversation class per idle-time bin: those that ended with a new turn, and those no longer tracked.
#[derive(Clone, Copy, Debug)]
struct Observations {
    resumed: Counts,
    censored: Counts,
}

/// A Kaplan-Meier estimator of the probability that an idle conversation resumes.
#[derive(Debug)]
pub(super) struct Hazard {
    seen: [Observations; CLASSES],
    /// For each conversation class, the probability of resuming in each idle-time bin, given that the bin is reached.
    probability: [Counts; CLASSES],
}

impl Hazard {
    pub(super) const fn new() -> Self {
        const NONE: Observations = Observations {
            resumed: [0.0; BINS],
            censored: [0.0; BINS],
        };
        Self {
            seen: [NONE; CLASSES],
            probability: [[UNSEEN; BINS]; CLASSES],
        }
    }

    /// Records that a conversation resumed after `idle_ms` of idle time.
    pub(super) fn record_resume(&mut self, class: Class, idle_ms: u64) {
        self.seen[class.0].resumed[bin(idle_ms)] += 1.0;
    }

    /// Records that tracking of a conversation ended after `idle_ms` of idle time.
    pub(super) fn record_censored(&mut self, class: Class, idle_ms: u64) {
        self.seen[class.0].censored[bin(idle_ms)] += 1.0;
    }

    /// Recomputes the probabilities. `idle` yields the conversations that are still idle and tracked.
    pub(super) fn rebuild(&mut self, idle: impl Iterator<Item = (Class, u64)>) {
        let mut censored: Vec<Counts> = self.seen.iter().map(|seen| seen.censored).collect();
        idle.for_each(|(class, ms)| censored[class.0][bin(ms)] += 1.0);
        let mut all = (0.0, [0.0; BINS], [0.0; BINS]);
        let mut classes = [([0.0; BINS], [0.0; BINS]); CLASSES];
        for (class, (resumed, reached)) in classes.iter_mut().enumerate() {
            let mut beyond = 0.0;
            for bin in (0..BINS).rev() {
                let (ended, censored) = (self.seen[class].resumed[bin], censored[class][bin]);
                // Periods censored in this bin were at risk for half of it.
                resumed[bin] = ended;
                reached[bin] = beyond + ended + censored / 2.0;
                beyond += ended + censored;
                all.1[bin] += resumed[bin];
                all.2[bin] += reached[bin];
            }
            all.0 += beyond;
        }
        let of_all: Counts = std::array::from_fn(|bin| ratio(all.1[bin], all.2[bin]));
        for (class, (resumed, reached)) in classes.iter().enumerate() {
            self.probability[class] = std::array::from_fn(|bin| {
                ratio(
                    resumed[bin] + PRIOR_WEIGHT * of_all[bin],
                    reached[bin] + PRIOR_WEIGHT,
                )
            });
        }
        for seen in &mut self.seen {
            let counts = seen.resumed.iter_mut().chain(&mut seen.censored);
            counts.for_each(|count| *count *= DECAY);
        }
    }

    /// Returns the probability that a conversation idle for `idle_ms` resumes within `window_ms`.
    pub(super) fn within(&self, class: Class, idle_ms: u64, window_ms: u64) -> f64 {
        let probability = &self.probability[class.0];
        let until_ms = idle_ms.saturating_add(window_ms);
        let mut survival = 1.0;
        let last = bin(until_ms);
        let bins = probability.iter().enumerate().take(last + 1);
        for (bin, probability) in bins.skip(bin(idle_ms)) {
            let start_ms = bin_start_ms(bin);
            let end_ms = bin_start_ms(bin + 1);
            let covered_ms = end_ms.min(until_ms).saturating_sub(start_ms.max(idle_ms));
            // The last bin is unbounded, but is treated as half an octave wide.
            let part = (as_f64(covered_ms) / as_f64((end_ms - start_ms).max(1))).min(1.0);
            survival *= (1.0 - probability).max(0.0).powf(part);
        }
        1.0 - survival
    }
}

fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 {
        (part / whole).min(1.0)
    } else {
        UNSEEN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_maps_to_the_bin_that_contains_it() {
        for ms in (0..5_000).chain([1 << 19, 1 << 20, 1 << 40]) {
            let at = bin(ms);
            assert!(bin_start_ms(at) <= ms, "{ms}");
            assert!(at == BINS - 1 || ms < bin_start_ms(at + 1), "{ms}");
        }
    }

    #[test]
    fn estimate_matches_observations_and_falls_with_idle_time() {
        let mut hazard = Hazard::new();
        let class = Class::of(3, 10);
        // Six in ten resume after about a minute, the others never.
        for at in 0..1_000 {
            match at % 10 {
                0..6 => hazard.record_resume(class, 50_000 + at * 20),
                _ => hazard.record_censored(class, 900_000),
            }
        }
        hazard.rebuild(std::iter::empty());
        let early = hazard.within(class, 0, 120_000);
        assert!((early - 0.6).abs() < 0.05, "{early}");
        assert!(hazard.within(class, 0, 20_000) < 0.05);
        assert!(hazard.within(class, 40_000, 60_000) > 0.5);
        assert!(hazard.within(class, 200_000, 120_000) < 0.05);
    }

    #[test]
    fn idle_conversations_count_as_not_resumed() {
        let class = Class::of(1, 1);
        let mut hazard = Hazard::new();
        (0..100).for_each(|_| hazard.record_resume(class, 1_000));
        hazard.rebuild(std::iter::repeat_n((class, 100_000), 300));
        let probability = hazard.within(class, 0, 10_000);
        assert!((probability - 0.25).abs() < 0.05, "{probability}");
    }

    #[test]
    fn class_without_observations_uses_the_global_estimate() {
        let mut hazard = Hazard::new();
        assert!(hazard.within(Class::of(9, 99), 0, 1 << 30) <= 0.0);
        (0..500).for_each(|_| hazard.record_resume(Class::of(1, 1), 1_000));
        hazard.rebuild(std::iter::empty());
        assert!(hazard.within(Class::of(9, 99), 0, 5_000) > 0.9);
    }
}
