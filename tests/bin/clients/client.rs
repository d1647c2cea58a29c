//! One simulated client, which sends requests with think time between them, or floods. It moves to the next node if one does
//! not respond, and repeats a refused request after its `Retry-After`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use reqwest::StatusCode;
use reqwest::header::RETRY_AFTER;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::service::{Service, ServiceCall, ServiceReply};
use crate::stats::RequestStats;

/// The timeout of one attempt.
pub(crate) const TRY_WITHIN: Duration = Duration::from_secs(10);
/// How long a request is retried after its first attempt; some node should respond long before that.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The initial backoff between two attempts; it doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff between two attempts of a request.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The interval between two polls of a warm-up task.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLLS_MAX: usize = 60;
/// The error codes of an overloaded node, as opposed to those of a client that exceeds its limits.
const OVERLOADED: [&str; 4] = [
    "busy",
    "queue_too_long",
    "deadline_unreachable",
    "tasks_full",
];
/// The maximum number of in-flight requests of one flooding client.
const IN_FLIGHT_MAX: usize = 16;

/// The configuration that all clients share.
pub(crate) struct Plan {
    pub(crate) http: reqwest::Client,
    /// The mean time between a response and the next request.
    pub(crate) think: Duration,
    pub(crate) subjects: Subjects,
}

/// The topics of generation requests, with a Zipf distribution.
pub(crate) struct Subjects {
    /// The cumulative popularity of the subjects by rank, from which one is sampled.
    sums: Vec<f64>,
}

/// A `SplitMix64` generator, good enough for subjects and pauses.
#[derive(Clone)]
struct Rng(u64);

/// One simulated client.
#[derive(Clone)]
pub(crate) struct Client {
    plan: Arc<Plan>,
    pub(crate) service: &'static Service,
    /// The service's address on each node; requests go to the first.
    addresses: Vec<String>,
    token: String,
    rng: Rng,
}

/// The result of a request, over all attempts.
struct RequestResult {
    took: Duration,
    retries: u64,
    outcome: Outcome,
}

enum Outcome {
    Succeeded(Value),
    /// The request was refused because a limit was reached.
    Refused,
    /// The node is overloaded; holds its `Retry-After` delay.
    Overloaded(Duration),
    Failed(String),
}

impl Subjects {
    /// Creates `count` subjects, of which the one at rank `k` has a popularity of `1 / k^skew`.
    pub(crate) fn new(count: u32, skew: f64) -> Self {
        let mut sum = 0.0;
        let sums = (1..=count.max(1)).map(|rank| {
            sum += f64::from(rank).powf(-skew);
            sum
        });
        Self {
            sums: sums.collect(),
        }
    }

    fn draw(&self, rng: &mut Rng) -> String {
        let drawn = rng.unit() * self.sums.last().copied().unwrap_or(1.0);
        let number = self.sums.partition_point(|sum| *sum < drawn);
        format!("Product {number}: what should our customers know about it?")
    }
}

impl Rng {
    /// Returns a number in `[0, 1)`.
    fn unit(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((bits ^ (bits >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

impl Client {
    /// Creates a client of a service, with its own token; equal seeds give equal requests.
    pub(crate) fn new(
        plan: &Arc<Plan>,
        service: &'static Service,
        addresses: Vec<String>,
        token: &str,
        seed: u64,
    ) -> Self {
        Self {
            plan: Arc::clone(plan),
            service,
            addresses,
            token: token.to_owned(),
            rng: Rng(seed),
        }
    }

    /// Sends one request to every node, each with a subject that is not used later, so that every node has the service's shared
    /// prompt prefix.
    pub(crate) async fn warm(mut self) -> Result<()> {
        for number in 0..self.addresses.len() {
            let subject = format!("Store {number}: when is it open?");
            self.finish(self.service.call(&subject)).await?;
            self.addresses.rotate_left(1);
        }
        Ok(())
    }

    /// Sends a request, and polls its task until it is done.
    async fn finish(&mut self, mut call: ServiceCall) -> Result<()> {
        let name = self.service.name;
        for _ in 0..POLLS_MAX {
            let reply = match self.send(&call).await.outcome {
                Outcome::Succeeded(reply) => self.service.read(&reply),
                Outcome::Overloaded(after) => {
                    sleep(after).await;
                    continue;
                }
                Outcome::Refused => bail!("{name} hit a limit before the measurement began"),
                Outcome::Failed(why) => bail!("{name} does not respond: {why}"),
            };
            match reply {
                ServiceReply::Done(_) => return Ok(()),
                ServiceReply::Pending(poll) => call = poll,
                ServiceReply::Unexpected(why) => bail!("{name}: {why}"),
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("{name} does not finish its task")
    }

    /// Sends requests with think time until `until`. An open task is polled to completion before the next one is submitted.
    pub(crate) async fn run(mut self, until: Instant) -> Result<(&'static str, RequestStats)> {
        let mut stats = RequestStats::new()?;
        let mut open = None;
        // Staggers the start of the clients.
        sleep(self.plan.think.mul_f64(self.rng.unit())).await;
        while Instant::now() < until {
            let call = open.take().unwrap_or_else(|| self.next_call());
            let result = self.send(&call).await;
            let retry_after = match result.outcome {
                Outcome::Overloaded(after) => Some(after),
                _ => None,
            };
            open = self.record(result, &mut stats);
            let think = -(1.0 - self.rng.unit()).ln();
            let mut pause = self.plan.think.mul_f64(think);
            if let Some(after) = retry_after {
                (open, pause) = (Some(call), after);
            }
            let left = until.saturating_duration_since(Instant::now());
            sleep(pause.min(left)).await;
        }
        Ok((self.service.name, stats))
    }

    /// Sends at a fixed rate, regardless of the responses.
    pub(crate) async fn flood(
        mut self,
        every: Duration,
        until: Instant,
    ) -> Result<(&'static str, RequestStats)> {
        let mut stats = RequestStats::new()?;
        let mut pace = tokio::time::interval(every);
        let mut in_flight = JoinSet::new();
        while Instant::now() < until {
            pace.tick().await;
            if in_flight.len() >= IN_FLIGHT_MAX
                && let Some(result) = in_flight.join_next().await
            {
                self.record(result?, &mut stats);
            }
            let call = self.next_call();
            let mut sender = self.clone();
            in_flight.spawn(async move { sender.send(&call).await });
        }
        while let Some(result) = in_flight.join_next().await {
            self.record(result?, &mut stats);
        }
        Ok((self.service.name, stats))
    }

    fn next_call(&mut self) -> ServiceCall {
        let subject = self.plan.subjects.draw(&mut self.rng);
        self.service.call(&subject)
    }

    /// Records a request's result. If its task is still running, returns the request that polls it.
    fn record(&self, result: RequestResult, stats: &mut RequestStats) -> Option<ServiceCall> {
        stats.retried += result.retries;
        let json = match result.outcome {
            Outcome::Succeeded(json) => json,
            Outcome::Refused => {
                stats.limited += 1;
                return None;
            }
            Outcome::Overloaded(_) => {
                stats.record_overloaded(result.took);
                return None;
            }
            Outcome::Failed(why) => {
                stats.failed(why);
                return None;
            }
        };
        stats.record_response(result.took);
        match self.service.read(&json) {
            ServiceReply::Done(found) => {
                if let Some(is_hit) = found {
                    stats.record_lookup(is_hit);
                }
                None
            }
            ServiceReply::Pending(poll) => Some(poll),
            ServiceReply::Unexpected(why) => {
                stats.failed(why);
                None
            }
        }
    }

    /// Tries the nodes in rotation until one responds. Later requests start at that node.
    async fn send(&mut self, call: &ServiceCall) -> RequestResult {
        let began = Instant::now();
        let (mut retries, mut pause) = (0, PAUSE_MIN);
        loop {
            let outcome = match self.try_once(call).await {
                Ok(outcome) => outcome,
                Err(why) if began.elapsed() >= RETRY_TIMEOUT => Outcome::Failed(why),
                Err(_) => {
                    retries += 1;
                    self.addresses.rotate_left(1);
                    sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                    continue;
                }
            };
            return RequestResult {
                took: began.elapsed(),
                retries,
                outcome,
            };
        }
    }

    /// Sends the request to the first node; an error is retryable.
    async fn try_once(&self, call: &ServiceCall) -> Result<Outcome, String> {
        let address = self.addresses.first().map_or("", String::as_str);
        let url = format!("http://{address}{}", call.path);
        let request = match &call.body {
            Some(body) => self.plan.http.post(url).json(body),
            None => self.plan.http.get(url),
        };
        let request = request.header("cache-control", "max-stale");
        let response = request.bearer_auth(&self.token).send().await;
        let response = response.map_err(|error| {
            let why = if error.is_connect() {
                "not connected"
            } else {
                "no answer"
            };
            why.to_owned()
        })?;
        let status = response.status();
        let after = response.headers().get(RETRY_AFTER);
        let after = after.and_then(|after| after.to_str().ok()?.parse().ok());
        let json = response.json::<Value>().await;
        let json = json.map_err(|_| format!("{status}, cut off"))?;
        if status.is_success() {
            return Ok(Outcome::Succeeded(json));
        }
        let code = json.get("code").and_then(Value::as_str);
        let code = code.unwrap_or("without a code");
        let why = format!("{} {code}", status.as_u16());
        if OVERLOADED.contains(&code) {
            let overloaded = after.map(|seconds| Outcome::Overloaded(Duration::from_secs(seconds)));
            return Ok(
                overloaded.unwrap_or_else(|| Outcome::Failed(format!("{why} without Retry-After")))
            );
        }
        match status {
            StatusCode::TOO_MANY_REQUESTS => Ok(Outcome::Refused),
            _ if status.is_server_error() => Err(why),
            _ => Ok(Outcome::Failed(why)),
        }
    }
}
