//! Measures cache reuse for the services that generate text: a request, the same one at this and at another node, and a
//! different one that shares only the service's prompt prefix.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use super::super::outcome::median_ms;
use super::super::script::Progress;
use super::client::{Request, ServiceClient};
use crate::exit::{Failure, Status};

/// The topics of two generation requests: the first one, and a different one that shares only the prompt prefix.
const SUBJECTS: [&str; 2] = ["Letters from the river", "A market for cheese"];
/// How often the request is repeated. The median time counts, since a busy machine can delay any single request.
const REPEATS: usize = 3;
/// The interval between two polls of a task.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLLS_MAX: usize = 6_000;
/// How many new subjects are tried until one hits the cache: on a busy cluster a lookup is abandoned, and the node computes instead.
const SUBJECTS_MAX: usize = 4;

/// How to make a service generate text, and where its response reports cache use.
struct Writer {
    service: &'static str,
    path: &'static str,
    /// Builds the request body for a subject.
    body: fn(&str) -> Value,
    /// JSON pointers to the objects that contain `cache_hit` and `reused_tokens`.
    pointers: [&'static str; 2],
}

const WRITERS: [Writer; 4] = [
    Writer {
        service: "content_redundancy",
        path: "/api/v1/ai/summary",
        body: |subject| json!({"content": subject}),
        pointers: ["/data", "/data"],
    },
    Writer {
        service: "bul",
        path: "/documents/generate",
        body: |subject| json!({"query": subject}),
        pointers: ["/result", "/result"],
    },
    Writer {
        service: "gamma_app",
        path: "/api/v1/content/generate",
        body: |subject| json!({"content_type": "blog_post", "topic": subject}),
        pointers: ["", "/metadata"],
    },
    Writer {
        service: "business_agents",
        path: "/business-agents/agents/marketing_001/capabilities/campaign_planning/execute",
        body: |subject| json!({"inputs": {"product": subject, "target_audience": "offices"}}),
        pointers: ["", ""],
    },
];

/// What the cache saved a service. Times run from the request to the end of its response; for a task, they are its processing time.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Reuse {
    pub(super) service: String,
    /// The cache use and latency of a request that was not sent before.
    pub(super) first: CacheSample,
    /// The cache use and latency of the first request when it is repeated at the same node: the median of several repeats.
    pub(super) again: CacheSample,
    /// The cache use and latency of the first request when it is repeated at another node.
    pub(super) elsewhere: CacheSample,
    /// The cache use and latency of a different request, which reuses only the prefix that all prompts of the service share.
    pub(super) other: CacheSample,
}

/// The cache use and latency of one response.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct CacheSample {
    pub(super) cache_hit: bool,
    pub(super) reused_tokens: u64,
    pub(super) milliseconds: f64,
}

/// Measures every service that generates text.
pub(super) async fn run(
    client: &ServiceClient,
    progress: &impl Progress,
) -> Result<Vec<Reuse>, Failure> {
    let [subject, other] = SUBJECTS;
    let mut reuses = Vec::new();
    for (number, writer) in WRITERS.iter().enumerate() {
        let service = writer.service;
        progress.step(&format!(
            "sending {service} the same request twice with `max-stale`, then a different one"
        ));
        let first = writer.measure(client, 0, subject).await?;
        progress.request_done();
        let mut again = Vec::new();
        for _ in 0..REPEATS {
            again.push(writer.measure(client, 0, subject).await?);
            progress.request_done();
        }
        let elsewhere = 1 + number % client.len().saturating_sub(1).max(1);
        reuses.push(Reuse {
            service: service.to_owned(),
            first,
            again: median(&again),
            elsewhere: writer.measure_elsewhere(client, elsewhere, subject).await?,
            other: writer.measure_other(client, other).await?,
        });
    }
    Ok(reuses)
}

impl Writer {
    async fn measure(
        &self,
        client: &ServiceClient,
        at: usize,
        subject: &str,
    ) -> Result<CacheSample, Failure> {
        let request = Request {
            path: self.path,
            body: Some((self.body)(subject)),
        };
        let response = client.send(at, self.service, &request).await?;
        let milliseconds = response.elapsed.as_secs_f64() * 1_000.0;
        match response.body.get("task_id").and_then(Value::as_str) {
            None => self.read(&response.body, milliseconds),
            Some(task) => {
                let done = self.wait_for_task(client, at, task).await?;
                let seconds = done.pointer("/result/processing_time");
                let seconds = seconds.and_then(Value::as_f64);
                self.read(
                    &done,
                    seconds.map_or(milliseconds, |seconds| seconds * 1_000.0),
                )
            }
        }
    }

    /// Sends the first node's request to another node. After a miss that node has cached the response itself, so each further
    /// attempt uses a new subject.
    async fn measure_elsewhere(
        &self,
        client: &ServiceClient,
        at: usize,
        subject: &str,
    ) -> Result<CacheSample, Failure> {
        let mut sample = self.measure(client, at, subject).await?;
        for number in 1..SUBJECTS_MAX {
            if sample.cache_hit {
                break;
            }
            let subject = format!("{number}. {subject}");
            self.measure(client, 0, &subject).await?;
            sample = self.measure(client, at, &subject).await?;
        }
        Ok(sample)
    }

    /// Sends a request that shares only the service's prompt prefix with earlier requests.
    async fn measure_other(
        &self,
        client: &ServiceClient,
        subject: &str,
    ) -> Result<CacheSample, Failure> {
        let mut sample = self.measure(client, 0, subject).await?;
        for number in 1..SUBJECTS_MAX {
            if sample.reused_tokens > 0 {
                break;
            }
            sample = self
                .measure(client, 0, &format!("{number}. {subject}"))
                .await?;
        }
        Ok(sample)
    }

    /// Polls a task until it has ended, and returns its status.
    async fn wait_for_task(
        &self,
        client: &ServiceClient,
        at: usize,
        task: &str,
    ) -> Result<Value, Failure> {
        let poll = Request {
            path: &format!("/tasks/{task}/status"),
            body: None,
        };
        for _ in 0..POLLS_MAX {
            let response = client.send(at, self.service, &poll).await?;
            if response.body.get("result").is_some_and(Value::is_object) {
                return Ok(response.body);
            }
            if response
                .body
                .get("error")
                .is_none_or(|error| !error.is_null())
            {
                return Err(self.unexpected_response(&response.body));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(self.unexpected_response(&json!({"task": task, "is": "still running"})))
    }

    fn read(&self, response: &Value, milliseconds: f64) -> Result<CacheSample, Failure> {
        let [hit, reused] = self.pointers;
        let hit = response.pointer(&format!("{hit}/cache_hit"));
        let reused = response.pointer(&format!("{reused}/reused_tokens"));
        match (hit.and_then(Value::as_bool), reused.and_then(Value::as_u64)) {
            (Some(cache_hit), Some(reused_tokens)) => Ok(CacheSample {
                cache_hit,
                reused_tokens,
                milliseconds,
            }),
            _ => Err(self.unexpected_response(response)),
        }
    }

    fn unexpected_response(&self, response: &Value) -> Failure {
        let message = format!("{} returned no cache information: {response}", self.service);
        Failure::new(Status::Failed, message)
    }
}

/// Combines samples: the median time, and a hit if most were hits.
fn median(samples: &[CacheSample]) -> CacheSample {
    let times: Vec<Duration> = samples
        .iter()
        .map(|samples| {
            Duration::try_from_secs_f64(samples.milliseconds / 1_000.0).unwrap_or_default()
        })
        .collect();
    CacheSample {
        cache_hit: 2 * samples.iter().filter(|samples| samples.cache_hit).count() > samples.len(),
        reused_tokens: samples
            .iter()
            .map(|samples| samples.reused_tokens)
            .min()
            .unwrap_or(0),
        milliseconds: median_ms(&times),
    }
}

impl Reuse {
    /// Returns a message for each failed check.
    pub(super) fn failed_checks(&self) -> Vec<String> {
        let Self {
            service,
            first,
            again,
            elsewhere,
            other,
        } = self;
        let is_faster = again.milliseconds < first.milliseconds;
        let check = [
            (first.cache_hit, "hit the cache on its first request"),
            (!again.cache_hit, "missed the cache on the repeated request"),
            (!is_faster, "was not faster the second time"),
            (
                !elsewhere.cache_hit,
                "missed the cache on the same request at another node",
            ),
            (
                other.reused_tokens == 0,
                "reused no tokens for a different request",
            ),
        ];
        let failed = check.into_iter().filter(|(has_failed, _)| *has_failed);
        failed
            .map(|(_, check)| format!("{service} {check}"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(cache_hit: bool, reused_tokens: u64, milliseconds: f64) -> CacheSample {
        CacheSample {
            cache_hit,
            reused_tokens,
            milliseconds,
        }
    }

    #[test]
    fn service_passes_when_it_is_faster_and_reports_hits() {
        let good = Reuse {
            service: "bul".to_owned(),
            first: sample(false, 0, 90.0),
            again: median(&[
                sample(true, 9, 5.0),
                sample(true, 8, 99.0),
                sample(true, 9, 4.0),
            ]),
            elsewhere: sample(true, 9, 7.0),
            other: sample(true, 8, 60.0),
        };
        assert_eq!(good.again, sample(true, 8, 5.0));
        assert_eq!(good.failed_checks(), [""; 0]);
        let bad = Reuse {
            again: sample(false, 0, 90.0),
            other: sample(false, 0, 60.0),
            ..good
        };
        let failed_checks = bad.failed_checks();
        assert_eq!(failed_checks.len(), 3, "{failed_checks:?}");
    }
}
