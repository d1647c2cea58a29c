//! Estimates the node's recent generation speed, from which waits are predicted.
//!
//! A prompt token costs a fraction of a generated token, so the two speeds are tracked separately. Responses often end before
//! their token limit, so their length is estimated from the fraction of the limit that recent responses used.

use std::time::Duration;

use crate::stats::float;

/// Generations observed before any request is rejected on an estimate. It is small, because until then a node that has just started
/// queues a whole flood of requests that then wait in vain.
const OBSERVED_MIN: u32 = 3;

/// The decay factor applied to earlier observations with each new generation.
const DECAY: f64 = 15.0 / 16.0;

/// The token counts of a requested generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Work {
    /// Tokens of the prompt that are not cached.
    pub(crate) prompt_tokens: u64,
    /// The most tokens that the request may generate.
    pub(crate) output_tokens: u64,
}

/// The token counts and timings of a finished generation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spent {
    /// Tokens of the prompt that were computed.
    pub(crate) prompt_tokens: u64,
    /// The time spent on the prompt tokens.
    pub(crate) prefill: Duration,
    /// Tokens that were generated.
    pub(crate) output_tokens: u64,
    /// The time spent on the generated tokens.
    pub(crate) decode: Duration,
    /// Whether the generation ran to completion. If not, its length is not representative.
    pub(crate) is_complete: bool,
}

/// A ratio of two exponentially decaying sums.
#[derive(Debug, Clone, Copy, Default)]
struct Mean {
    sum: f64,
    count: f64,
}

/// Moving averages of recent generation speed.
#[derive(Debug, Default)]
pub(super) struct SpeedEstimate {
    /// Seconds of overhead per generation, apart from prefill and decode.
    overhead: Mean,
    /// Seconds per prompt token.
    prompt: Mean,
    /// Seconds per generated token.
    output: Mean,
    /// The fraction of the token limit that responses used.
    length: Mean,
    observed: u32,
}

impl Work {
    /// Returns the sum of the uncached prompt tokens and the tokens that may be generated.
    pub(crate) const fn tokens(self) -> u64 {
        self.prompt_tokens.saturating_add(self.output_tokens)
    }
}

impl Spent {
    /// All tokens that were computed.
    pub(crate) const fn tokens(&self) -> u64 {
        self.prompt_tokens.saturating_add(self.output_tokens)
    }
}

impl Mean {
    fn add(&mut self, sum: f64, count: f64) {
        self.sum = self.sum * DECAY + sum;
        self.count = self.count * DECAY + count;
    }

    /// Returns the mean; `None` while nothing was counted.
    fn value(self) -> Option<f64> {
        (self.count > 0.0).then(|| self.sum / self.count)
    }
}

impl SpeedEstimate {
    /// Records a generation: the work requested, the work done, and how long it held its generation slot.
    pub(super) fn observe(&mut self, work: Work, spent: &Spent, held: Duration) {
        let overhead = held
            .saturating_sub(spent.prefill)
            .saturating_sub(spent.decode);
        let generated = float(spent.output_tokens);
        self.overhead.add(overhead.as_secs_f64(), 1.0);
        self.prompt
            .add(spent.prefill.as_secs_f64(), float(spent.prompt_tokens));
        self.output.add(spent.decode.as_secs_f64(), generated);
        if spent.is_complete {
            self.length.add(generated, float(work.output_tokens));
        }
        self.observed = self.observed.saturating_add(1);
    }

    /// Estimates how long a generation will hold its generation slot. Returns zero until enough generations have been observed.
    pub(super) fn forecast(&self, work: Work) -> Duration {
        if self.observed < OBSERVED_MIN {
            return Duration::ZERO;
        }
        let prompt = float(work.prompt_tokens) * self.prompt.value().unwrap_or_default();
        let generated = float(work.output_tokens) * self.length.value().unwrap_or(1.0);
        let output = generated * self.output.value().unwrap_or_default();
        let seconds = self.overhead.value().unwrap_or_default() + prompt + output;
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }

    /// Returns the prefill and decode speeds of one generation slot, in tokens per second.
    pub(super) fn tokens_per_second(&self) -> [f64; 2] {
        [self.prompt, self.output].map(|mean| {
            let seconds = mean.value().filter(|seconds| *seconds > 0.0);
            seconds.map_or(0.0, f64::recip)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: Work = Work {
        prompt_tokens: 100,
        output_tokens: 40,
    };

    /// Records 100 prompt tokens per second, 10 generated tokens per second for half of the token limit, and half a second of overhead.
    fn observe(pace: &mut SpeedEstimate) {
        let spent = Spent {
            prompt_tokens: 100,
            prefill: Duration::from_secs(1),
            output_tokens: 20,
            decode: Duration::from_secs(2),
            is_complete: true,
        };
        pace.observe(WORK, &spent, Duration::from_millis(3_500));
    }

    fn check(pace: &SpeedEstimate, work: Work, expected_ms: u128) {
        let estimate = pace.forecast(work).as_millis();
        assert!(estimate.abs_diff(expected_ms) <= 1, "{estimate} ms");
    }

    #[test]
    fn forecast_needs_enough_samples_and_estimates_each_phase_separately() {
        let mut pace = SpeedEstimate::default();
        for _ in 1..OBSERVED_MIN {
            observe(&mut pace);
            assert_eq!(pace.forecast(WORK), Duration::ZERO);
        }
        observe(&mut pace);
        check(&pace, WORK, 3_500);
        let long = Work {
            prompt_tokens: 1_000,
            ..WORK
        };
        check(&pace, long, 12_500);
        let [prompt, output] = pace.tokens_per_second();
        assert!((prompt - 100.0).abs() < 0.01 && (output - 10.0).abs() < 0.01);
    }

    #[test]
    fn cancelled_generation_updates_the_speed_but_not_the_length_estimate() {
        let mut pace = SpeedEstimate::default();
        for _ in 0..OBSERVED_MIN {
            observe(&mut pace);
        }
        for _ in 0..300 {
            let spent = Spent {
                prompt_tokens: 100,
                prefill: Duration::from_secs(2),
                output_tokens: 1,
                decode: Duration::from_millis(200),
                is_complete: false,
            };
            pace.observe(WORK, &spent, Duration::from_millis(2_200));
        }
        check(&pace, WORK, 2_000 + 20 * 200);
    }
}
