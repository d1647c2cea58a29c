//! Estimates the node's recent generation speed, from which waits are predicted.
//!
//! A prompt token costs a fraction of a generated token, so the two speeds are tracked separately. Responses often end before
//! their token limit, so their length is estimated from the fraction of the limit that recent responses used.

use std::time::Duration;

use crate::stats::float;

/// Generations that are looked at before anybody is turned away. Few: until then a node that has just started lets a whole flood
/// into its queue, to wait there in vain.
const OBSERVED_MIN: u32 = 3;

/// What is left of the past after one more generation.
const PAST: f64 = 15.0 / 16.0;

/// What a generation has to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Work {
    /// Tokens of the prompt that are not cached.
    pub(crate) prompt_tokens: u64,
    /// Tokens that it may generate.
    pub(crate) answer_tokens: u64,
}

/// What a generation did, and what took how long.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spent {
    /// Tokens of the prompt that were computed.
    pub(crate) prompt_tokens: u64,
    /// The time for these.
    pub(crate) prefill: Duration,
    /// Tokens that were generated.
    pub(crate) answer_tokens: u64,
    /// The time for these.
    pub(crate) decode: Duration,
    /// Whether the answer came to its end; its length says nothing otherwise.
    pub(crate) is_whole: bool,
}

/// One sum over another, in both of which the past fades.
#[derive(Debug, Clone, Copy, Default)]
struct Mean {
    sum: f64,
    count: f64,
}

/// Moving averages of recent generation speed.
#[derive(Debug, Default)]
pub(super) struct SpeedEstimate {
    /// Seconds of a generation beside those for its tokens.
    around: Mean,
    /// Seconds of a token of a prompt.
    prompt: Mean,
    /// Seconds of a token of an answer.
    answer: Mean,
    /// Tokens that answers had, of those that they might have had.
    length: Mean,
    observed: u32,
}

impl Work {
    /// All its tokens.
    pub(crate) const fn tokens(self) -> u64 {
        self.prompt_tokens.saturating_add(self.answer_tokens)
    }
}

impl Spent {
    /// All tokens that were computed.
    pub(crate) const fn tokens(&self) -> u64 {
        self.prompt_tokens.saturating_add(self.answer_tokens)
    }
}

impl Mean {
    fn add(&mut self, sum: f64, count: f64) {
        self.sum = self.sum * PAST + sum;
        self.count = self.count * PAST + count;
    }

    /// None while nothing was counted.
    fn each(self) -> Option<f64> {
        (self.count > 0.0).then(|| self.sum / self.count)
    }
}

impl SpeedEstimate {
    /// A generation that might have done this work did so much of it, and held its slot for so long.
    pub(super) fn observe(&mut self, work: Work, spent: &Spent, held: Duration) {
        let around = held
            .saturating_sub(spent.prefill)
            .saturating_sub(spent.decode);
        let generated = float(spent.answer_tokens);
        self.around.add(around.as_secs_f64(), 1.0);
        self.prompt
            .add(spent.prefill.as_secs_f64(), float(spent.prompt_tokens));
        self.answer.add(spent.decode.as_secs_f64(), generated);
        if spent.is_whole {
            self.length.add(generated, float(work.answer_tokens));
        }
        self.observed = self.observed.saturating_add(1);
    }

    /// How long a generation is thought to hold its slot; nothing while too little is known.
    pub(super) fn forecast(&self, work: Work) -> Duration {
        if self.observed < OBSERVED_MIN {
            return Duration::ZERO;
        }
        let prompt = float(work.prompt_tokens) * self.prompt.each().unwrap_or_default();
        let generated = float(work.answer_tokens) * self.length.each().unwrap_or(1.0);
        let answer = generated * self.answer.each().unwrap_or_default();
        let seconds = self.around.each().unwrap_or_default() + prompt + answer;
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }

    /// Tokens a second of one slot: of prompts, and of answers.
    pub(super) fn tokens_per_second(&self) -> [f64; 2] {
        [self.prompt, self.answer].map(|mean| {
            let seconds = mean.each().filter(|seconds| *seconds > 0.0);
            seconds.map_or(0.0, f64::recip)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: Work = Work {
        prompt_tokens: 100,
        answer_tokens: 40,
    };

    /// A hundred tokens a second of a prompt, ten of an answer that ends half way, and half a second besides.
    fn observe(pace: &mut SpeedEstimate) {
        let spent = Spent {
            prompt_tokens: 100,
            prefill: Duration::from_secs(1),
            answer_tokens: 20,
            decode: Duration::from_secs(2),
            is_whole: true,
        };
        pace.observe(WORK, &spent, Duration::from_millis(3_500));
    }

    fn check(pace: &SpeedEstimate, work: Work, expected_ms: u128) {
        let foreseen = pace.forecast(work).as_millis();
        assert!(foreseen.abs_diff(expected_ms) <= 1, "{foreseen} ms");
    }

    #[test]
    fn nothing_is_foreseen_until_enough_is_known_and_then_each_part_for_itself() {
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
        let [prompt, answer] = pace.tokens_per_second();
        assert!((prompt - 100.0).abs() < 0.01 && (answer - 10.0).abs() < 0.01);
    }

    #[test]
    fn an_answer_that_was_given_up_says_how_fast_it_was_and_not_how_long_answers_are() {
        let mut pace = SpeedEstimate::default();
        for _ in 0..OBSERVED_MIN {
            observe(&mut pace);
        }
        for _ in 0..300 {
            let spent = Spent {
                prompt_tokens: 100,
                prefill: Duration::from_secs(2),
                answer_tokens: 1,
                decode: Duration::from_millis(200),
                is_whole: false,
            };
            pace.observe(WORK, &spent, Duration::from_millis(2_200));
        }
        check(&pace, WORK, 2_000 + 20 * 200);
    }
}
