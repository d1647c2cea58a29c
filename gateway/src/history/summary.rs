//! Summarises a history: whether the engines, the inference routes, the services and their tasks are working.

use serde::Serialize;
use ultrakv_base::to_u64;
use ultrakv_gateway_inference::stats::float;

use super::counts;
use super::steps::{History, STEP_MS, STEPS_MAX};

/// The window of the headline figures: 15 minutes of whole steps, and the step in progress.
pub(crate) const HEADLINE_STEPS: usize = 31;

/// The traffic of a window that ends now.
#[derive(Debug, Serialize)]
pub(crate) struct Period {
    /// The window's length. The figures also include the step in progress.
    window_s: u64,
    /// The engines' estimate of the time that computing the tokens which they loaded would have taken.
    saved_gpu_seconds: f64,
    engines: Traffic,
    inference: Traffic,
    services: Traffic,
    tasks: Traffic,
}

/// One kind of traffic in a window.
#[derive(Debug, Serialize)]
struct Traffic {
    state: State,
    succeeded: u64,
    failed: u64,
    /// Prompt tokens that did not have to be computed.
    hit_tokens: u64,
    /// The other prompt tokens.
    missed_tokens: u64,
    /// The time since the last success or failure, to a step; none if the whole history has neither.
    idle_s: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Idle,
    Working,
    /// Engines computed tokens, and loaded none.
    NoHits,
    /// More than one in a hundred failed.
    Degraded,
    /// At least half failed.
    Failing,
}

/// The traffic of the headline's window, and of the last hour.
pub(crate) fn periods(history: &History) -> Vec<Period> {
    Vec::from([HEADLINE_STEPS, STEPS_MAX].map(|steps| Period::of(history, steps)))
}

impl Period {
    fn of(history: &History, steps: usize) -> Self {
        let traffic = |successes, failures, tokens: Option<[&str; 2]>| {
            let sum = |family: &str| history.sum(family, steps);
            let [succeeded, failed] = [successes, failures].map(sum);
            let [hit_tokens, missed_tokens] = tokens.map_or([0; 2], |names| names.map(sum));
            let idle_ms = [successes, failures].map(|family| history.idle_ms(family));
            Traffic {
                state: State::of(succeeded, failed),
                succeeded,
                failed,
                hit_tokens,
                missed_tokens,
                idle_s: idle_ms.into_iter().flatten().min().map(|ms| ms / 1_000),
            }
        };
        let mut engines = traffic(
            counts::ENGINE_SUCCESSES,
            counts::ENGINE_FAILURES,
            Some([counts::ENGINE_HIT_TOKENS, counts::ENGINE_MISSED_TOKENS]),
        );
        if engines.state == State::Working && engines.hit_tokens == 0 && engines.missed_tokens > 0 {
            engines.state = State::NoHits;
        }
        Self {
            window_s: (to_u64(steps) - 1) * STEP_MS / 1_000,
            saved_gpu_seconds: float(history.sum(counts::SAVED_GPU_MS, steps)) / 1_000.0,
            engines,
            inference: traffic(
                counts::REQUEST_LATENCY,
                counts::REQUEST_FAILURES,
                Some([counts::REUSED_TOKENS, counts::COMPUTED_TOKENS]),
            ),
            services: traffic(
                counts::SERVICE_SUCCESSES,
                counts::SERVICE_FAILURES,
                Some([
                    counts::SERVICE_REUSED_TOKENS,
                    counts::SERVICE_COMPUTED_TOKENS,
                ]),
            ),
            tasks: traffic(counts::TASKS_COMPLETED, counts::TASKS_FAILED, None),
        }
    }
}

impl State {
    const fn of(succeeded: u64, failed: u64) -> Self {
        if succeeded == 0 && failed == 0 {
            Self::Idle
        } else if failed >= succeeded {
            Self::Failing
        } else if failed > succeeded / 99 {
            Self::Degraded
        } else {
            Self::Working
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::overview::NodeStats;

    fn summary(series: &Value) -> Value {
        let history = json!({"newest_ms": 4_000, "series": series});
        json!(periods(&serde_json::from_value(history).unwrap()))
    }

    #[test]
    fn the_state_follows_the_failures_and_the_hits() {
        for (successes, failures, hits, state) in [
            (0, 0, 0, "idle"),
            (99, 1, 16, "working"),
            (98, 1, 16, "degraded"),
            (5, 5, 16, "failing"),
            (5, 0, 0, "no_hits"),
            (0, 1, 0, "failing"),
        ] {
            let periods = summary(&json!({
                "engine_successes": [successes], "engine_failures": [failures],
                "engine_hit_tokens": [hits], "engine_missed_tokens": [16],
            }));
            assert_eq!(periods[0]["engines"]["state"], state, "{periods}");
        }
    }

    #[test]
    fn traffic_leaves_the_headline_after_15_minutes_and_stays_in_the_hour() {
        let aged = |steps| [vec![0; steps], vec![1]].concat();
        let periods = summary(
            &json!({"tasks_completed:document": aged(31), "tasks_failed:export": aged(40)}),
        );
        let tasks = |period: &Value| {
            let fields = ["state", "succeeded", "failed", "idle_s"];
            json!([period["window_s"], fields.map(|it| &period["tasks"][it])])
        };
        assert_eq!(tasks(&periods[0]), json!([900, ["idle", 0, 0, 904]]));
        assert_eq!(tasks(&periods[1]), json!([3_600, ["failing", 1, 1, 904]]));
    }

    #[test]
    fn a_history_of_version_1_keeps_its_meaning() {
        let golden: Value = serde_json::from_str(include_str!("history-v1.json")).unwrap();
        let stats: NodeStats = serde_json::from_value(json!({"history_v1": golden})).unwrap();
        assert_eq!(json!(stats)["history_v1"], golden);
        let period = json!(Period::of(&stats.history.unwrap(), STEPS_MAX));
        let figures = ["engines", "inference", "services", "tasks"].map(|kind| {
            let fields = ["succeeded", "failed", "hit_tokens", "missed_tokens"];
            fields.map(|field| &period[kind][field])
        });
        let expected = json!([
            [3, 4, 5, 6],
            [15, 9, 10, 11],
            [12, 13, 14, 15],
            [16, 17, 0, 0]
        ]);
        assert_eq!(json!(figures), expected);
        assert_eq!(period["tasks"]["idle_s"], 35);
    }
}
