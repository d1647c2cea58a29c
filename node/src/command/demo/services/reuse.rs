//! Measures cache reuse for the services that generate text: a request, the same one at this and at another node, and a
//! different one that shares only the service's prompt prefix.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use super::super::outcome::median_ms;
use super::super::script::Progress;
use super::doors::{Doors, Request};
use crate::exit::{Failure, Status};

/// What the first request is about, and the other one.
const SUBJECTS: [&str; 2] = ["Letters from the river", "A market for cheese"];
/// How often the same is asked again; the middle of the times counts, since a busy machine lets any one wait.
const AGAIN: usize = 3;
/// Between two looks at a task, and how many there are at most.
const LOOK_EVERY: Duration = Duration::from_millis(20);
const LOOKS_MAX: usize = 6_000;
/// How often something new is asked until the cache helps: a busy cluster gives a look-up up, and then a node computes.
const SUBJECTS_MAX: usize = 4;

/// How a service is asked to write, and where its answer tells of the cache.
struct Writer {
    service: &'static str,
    path: &'static str,
    /// The body of a request about something.
    body: fn(&str) -> Value,
    /// What `cache_hit` and `reused_tokens` lie in.
    places: [&'static str; 2],
}

const WRITERS: [Writer; 4] = [
    Writer {
        service: "content_redundancy",
        path: "/api/v1/ai/summary",
        body: |about| json!({"content": about}),
        places: ["/data", "/data"],
    },
    Writer {
        service: "bul",
        path: "/documents/generate",
        body: |about| json!({"query": about}),
        places: ["/result", "/result"],
    },
    Writer {
        service: "gamma_app",
        path: "/api/v1/content/generate",
        body: |about| json!({"content_type": "blog_post", "topic": about}),
        places: ["", "/metadata"],
    },
    Writer {
        service: "business_agents",
        path: "/business-agents/agents/marketing_001/capabilities/campaign_planning/execute",
        body: |about| json!({"inputs": {"product": about, "target_audience": "offices"}}),
        places: ["", ""],
    },
];

/// What the cache saved a service. Times are from the request to its whole answer; of a task, those of the work itself.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Reuse {
    pub(super) service: String,
    /// A request that nobody had sent before.
    pub(super) first: Said,
    /// The same at the same node: the middle of some.
    pub(super) again: Said,
    /// The same at another node.
    pub(super) elsewhere: Said,
    /// Another request: its reused tokens are what all prompts of the service begin with.
    pub(super) other: Said,
}

/// What an answer says of the cache.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Said {
    pub(super) cache_hit: bool,
    pub(super) reused_tokens: u64,
    pub(super) milliseconds: f64,
}

/// Asks every service that writes.
pub(super) async fn run(doors: &Doors, progress: &impl Progress) -> Result<Vec<Reuse>, Failure> {
    let [subject, other] = SUBJECTS;
    let mut reuses = Vec::new();
    for (number, writer) in WRITERS.iter().enumerate() {
        let service = writer.service;
        progress.step(&format!(
            "sending {service} the same request twice, then a different one"
        ));
        let first = writer.ask(doors, 0, subject).await?;
        progress.answered();
        let mut again = Vec::new();
        for _ in 0..AGAIN {
            again.push(writer.ask(doors, 0, subject).await?);
            progress.answered();
        }
        let elsewhere = 1 + number % doors.len().saturating_sub(1).max(1);
        reuses.push(Reuse {
            service: service.to_owned(),
            first,
            again: middle(&again),
            elsewhere: writer.ask_elsewhere(doors, elsewhere, subject).await?,
            other: writer.ask_other(doors, other).await?,
        });
    }
    Ok(reuses)
}

impl Writer {
    async fn ask(&self, doors: &Doors, at: usize, about: &str) -> Result<Said, Failure> {
        let request = Request::post(self.path, (self.body)(about));
        let answer = doors.ask((at, self.service), &request).await?;
        let milliseconds = answer.elapsed.as_secs_f64() * 1_000.0;
        match answer.body.get("task_id").and_then(Value::as_str) {
            None => self.read(&answer.body, milliseconds),
            Some(task) => {
                let done = self.ended(doors, at, task).await?;
                let seconds = done.pointer("/result/processing_time");
                let seconds = seconds.and_then(Value::as_f64);
                self.read(
                    &done,
                    seconds.map_or(milliseconds, |seconds| seconds * 1_000.0),
                )
            }
        }
    }

    /// The same at another node as at the first. A node that did not find it has now written it, so that only something new shows more.
    async fn ask_elsewhere(&self, doors: &Doors, at: usize, about: &str) -> Result<Said, Failure> {
        let mut said = self.ask(doors, at, about).await?;
        for number in 1..SUBJECTS_MAX {
            if said.cache_hit {
                break;
            }
            let about = format!("{number}. {about}");
            self.ask(doors, 0, &about).await?;
            said = self.ask(doors, at, &about).await?;
        }
        Ok(said)
    }

    /// Something that shares with what was asked before only what all prompts begin with.
    async fn ask_other(&self, doors: &Doors, about: &str) -> Result<Said, Failure> {
        let mut said = self.ask(doors, 0, about).await?;
        for number in 1..SUBJECTS_MAX {
            if said.reused_tokens > 0 {
                break;
            }
            said = self.ask(doors, 0, &format!("{number}. {about}")).await?;
        }
        Ok(said)
    }

    /// A task that has ended.
    async fn ended(&self, doors: &Doors, at: usize, task: &str) -> Result<Value, Failure> {
        let look = Request::get(&format!("/tasks/{task}/status"));
        for _ in 0..LOOKS_MAX {
            let answer = doors.ask((at, self.service), &look).await?;
            if answer.body.get("result").is_some_and(Value::is_object) {
                return Ok(answer.body);
            }
            if answer
                .body
                .get("error")
                .is_none_or(|error| !error.is_null())
            {
                return Err(self.odd(&answer.body));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Err(self.odd(&json!({"task": task, "is": "still running"})))
    }

    fn read(&self, answer: &Value, milliseconds: f64) -> Result<Said, Failure> {
        let [hit, reused] = self.places;
        let hit = answer.pointer(&format!("{hit}/cache_hit"));
        let reused = answer.pointer(&format!("{reused}/reused_tokens"));
        match (hit.and_then(Value::as_bool), reused.and_then(Value::as_u64)) {
            (Some(cache_hit), Some(reused_tokens)) => Ok(Said {
                cache_hit,
                reused_tokens,
                milliseconds,
            }),
            _ => Err(self.odd(answer)),
        }
    }

    fn odd(&self, answer: &Value) -> Failure {
        let told = format!("{} returned no cache information: {answer}", self.service);
        Failure::new(Status::Failed, told)
    }
}

/// The middle of the times; a hit when most were.
fn middle(said: &[Said]) -> Said {
    let times: Vec<Duration> = said
        .iter()
        .map(|said| Duration::try_from_secs_f64(said.milliseconds / 1_000.0).unwrap_or_default())
        .collect();
    Said {
        cache_hit: 2 * said.iter().filter(|said| said.cache_hit).count() > said.len(),
        reused_tokens: said
            .iter()
            .map(|said| said.reused_tokens)
            .min()
            .unwrap_or(0),
        milliseconds: median_ms(&times),
    }
}

impl Reuse {
    /// What is not as it must be, in sentences.
    pub(super) fn complaints(&self) -> Vec<String> {
        let Self {
            service,
            first,
            again,
            elsewhere,
            other,
        } = self;
        let is_faster = again.milliseconds < first.milliseconds;
        let told = [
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
        let amiss = told.into_iter().filter(|(is_amiss, _)| *is_amiss);
        amiss.map(|(_, told)| format!("{service} {told}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(cache_hit: bool, reused_tokens: u64, milliseconds: f64) -> Said {
        Said {
            cache_hit,
            reused_tokens,
            milliseconds,
        }
    }

    #[test]
    fn a_service_profits_when_it_is_faster_and_says_so() {
        let good = Reuse {
            service: "bul".to_owned(),
            first: said(false, 0, 90.0),
            again: middle(&[said(true, 9, 5.0), said(true, 8, 99.0), said(true, 9, 4.0)]),
            elsewhere: said(true, 9, 7.0),
            other: said(true, 8, 60.0),
        };
        assert_eq!(good.again, said(true, 8, 5.0));
        assert_eq!(good.complaints(), [""; 0]);
        let bad = Reuse {
            again: said(false, 0, 90.0),
            other: said(false, 0, 60.0),
            ..good
        };
        let complaints = bad.complaints();
        assert_eq!(complaints.len(), 3, "{complaints:?}");
    }
}
