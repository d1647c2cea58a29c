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

use crate::figures::Figures;
use crate::service::{Errand, Said, Service};

/// How long one try may take.
pub(crate) const TRY_WITHIN: Duration = Duration::from_secs(10);
/// How long after a request's first try it is tried again: some node answers long before.
const PATIENCE: Duration = Duration::from_secs(10);
/// The first wait between two tries; each further one is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest of these waits.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Between two looks at a task that everybody waits for, and how many there are at most.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const LOOKS_MAX: usize = 60;
/// What a node says that has too much to do, and not of a client that asks too much.
const OVERLOADED: [&str; 4] = [
    "busy",
    "queue_too_long",
    "deadline_unreachable",
    "tasks_full",
];
/// Requests of one flooding client that are under way at once.
const UNDER_WAY_MAX: usize = 16;

/// What all clients have in common.
pub(crate) struct Plan {
    pub(crate) http: reqwest::Client,
    /// The time between an answer and the next question, on the mean.
    pub(crate) think: Duration,
    pub(crate) subjects: Subjects,
}

/// What is asked about, the popular more often.
pub(crate) struct Subjects {
    /// The sum of all popularities up to each subject.
    sums: Vec<f64>,
}

/// SplitMix64: enough chance for subjects and pauses.
#[derive(Clone)]
struct Chance(u64);

/// Who asks.
#[derive(Clone)]
pub(crate) struct Client {
    plan: Arc<Plan>,
    pub(crate) service: &'static Service,
    /// The service's door on each node; the first is asked.
    doors: Vec<String>,
    token: String,
    chance: Chance,
}

/// How a request went, all tries together.
struct Asked {
    took: Duration,
    retries: u64,
    end: End,
}

enum End {
    Answered(Value),
    /// One of the limits is reached.
    Refused,
    /// The node has too much to do, and told when to come back.
    SentAway(Duration),
    Failed(String),
}

impl Subjects {
    /// So many subjects, of which the one at place `k` has a popularity of `1 / k^skew`.
    pub(crate) fn new(count: u32, skew: f64) -> Self {
        let mut sum = 0.0;
        let sums = (1..=count.max(1)).map(|place| {
            sum += f64::from(place).powf(-skew);
            sum
        });
        Self {
            sums: sums.collect(),
        }
    }

    fn draw(&self, chance: &mut Chance) -> String {
        let drawn = chance.unit() * self.sums.last().copied().unwrap_or(1.0);
        let number = self.sums.partition_point(|sum| *sum < drawn);
        format!("Product {number}: what should our customers know about it?")
    }
}

impl Chance {
    /// From 0 up to 1, which it never is.
    fn unit(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((word ^ (word >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

impl Client {
    /// A client of a service, with a token of its own; equal seeds ask equal questions.
    pub(crate) fn new(
        plan: &Arc<Plan>,
        (service, doors): (&'static Service, Vec<String>),
        token: &str,
        seed: u64,
    ) -> Self {
        Self {
            plan: Arc::clone(plan),
            service,
            doors,
            token: token.to_owned(),
            chance: Chance(seed),
        }
    }

    /// Has every node answer once, each about something else that nobody asks later, so that it has what all prompts of the service
    /// begin with.
    pub(crate) async fn warm(mut self) -> Result<()> {
        for number in 0..self.doors.len() {
            let about = format!("Store {number}: when is it open?");
            self.finish(self.service.errand(&about)).await?;
            self.doors.rotate_left(1);
        }
        Ok(())
    }

    /// Asks, and waits until all is done.
    async fn finish(&mut self, mut errand: Errand) -> Result<()> {
        let name = self.service.name;
        for _ in 0..LOOKS_MAX {
            let said = match self.ask(&errand).await.end {
                End::Answered(said) => self.service.read(&said),
                End::SentAway(after) => {
                    sleep(after).await;
                    continue;
                }
                End::Refused => bail!("{name} hit a limit before the measurement began"),
                End::Failed(why) => bail!("{name} does not respond: {why}"),
            };
            match said {
                Said::Done(_) => return Ok(()),
                Said::Open(look) => errand = look,
                Said::Odd(why) => bail!("{name}: {why}"),
            }
            sleep(LOOK_EVERY).await;
        }
        bail!("{name} does not finish its task")
    }

    /// Asks and thinks until the time is up. What was ordered is looked after before the next order.
    pub(crate) async fn live(mut self, until: Instant) -> Result<(&'static str, Figures)> {
        let mut figures = Figures::new()?;
        let mut open = None;
        // Nobody begins at the same moment.
        sleep(self.plan.think.mul_f64(self.chance.unit())).await;
        while Instant::now() < until {
            let errand = open.take().unwrap_or_else(|| self.errand());
            let asked = self.ask(&errand).await;
            let back_in = match asked.end {
                End::SentAway(after) => Some(after),
                _ => None,
            };
            open = self.note(asked, &mut figures);
            let think = -(1.0 - self.chance.unit()).ln();
            let mut pause = self.plan.think.mul_f64(think);
            if let Some(after) = back_in {
                (open, pause) = (Some(errand), after);
            }
            let left = until.saturating_duration_since(Instant::now());
            sleep(pause.min(left)).await;
        }
        Ok((self.service.name, figures))
    }

    /// Sends at a steady pace, whatever comes back.
    pub(crate) async fn flood(
        mut self,
        every: Duration,
        until: Instant,
    ) -> Result<(&'static str, Figures)> {
        let mut figures = Figures::new()?;
        let mut pace = tokio::time::interval(every);
        let mut under_way = JoinSet::new();
        while Instant::now() < until {
            pace.tick().await;
            if under_way.len() >= UNDER_WAY_MAX
                && let Some(asked) = under_way.join_next().await
            {
                self.note(asked?, &mut figures);
            }
            let errand = self.errand();
            let mut sender = self.clone();
            under_way.spawn(async move { sender.ask(&errand).await });
        }
        while let Some(asked) = under_way.join_next().await {
            self.note(asked?, &mut figures);
        }
        Ok((self.service.name, figures))
    }

    fn errand(&mut self) -> Errand {
        let about = self.plan.subjects.draw(&mut self.chance);
        self.service.errand(&about)
    }

    /// Counts how a request went; answers where to look after the task that it made.
    fn note(&self, asked: Asked, figures: &mut Figures) -> Option<Errand> {
        figures.retried += asked.retries;
        let said = match asked.end {
            End::Answered(said) => said,
            End::Refused => {
                figures.limited += 1;
                return None;
            }
            End::SentAway(_) => {
                figures.sent_away(asked.took);
                return None;
            }
            End::Failed(why) => {
                figures.failed(why);
                return None;
            }
        };
        figures.answered(asked.took);
        match self.service.read(&said) {
            Said::Done(found) => {
                if let Some(is_hit) = found {
                    figures.found(is_hit);
                }
                None
            }
            Said::Open(look) => Some(look),
            Said::Odd(why) => {
                figures.failed(why);
                None
            }
        }
    }

    /// Asks one node after the other until one answers. Whoever was left stays left.
    async fn ask(&mut self, errand: &Errand) -> Asked {
        let began = Instant::now();
        let (mut retries, mut pause) = (0, PAUSE_MIN);
        loop {
            let end = match self.try_once(errand).await {
                Ok(end) => end,
                Err(why) if began.elapsed() >= PATIENCE => End::Failed(why),
                Err(_) => {
                    retries += 1;
                    self.doors.rotate_left(1);
                    sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                    continue;
                }
            };
            return Asked {
                took: began.elapsed(),
                retries,
                end,
            };
        }
    }

    /// Asks the first node; an error is worth another try.
    async fn try_once(&self, errand: &Errand) -> Result<End, String> {
        let door = self.doors.first().map_or("", String::as_str);
        let url = format!("http://{door}{}", errand.path);
        let request = match &errand.body {
            Some(body) => self.plan.http.post(url).json(body),
            None => self.plan.http.get(url),
        };
        let answer = request.bearer_auth(&self.token).send().await;
        let answer = answer.map_err(|error| {
            let why = if error.is_connect() {
                "not connected"
            } else {
                "no answer"
            };
            why.to_owned()
        })?;
        let status = answer.status();
        let after = answer.headers().get(RETRY_AFTER);
        let after = after.and_then(|after| after.to_str().ok()?.parse().ok());
        let said = answer.json::<Value>().await;
        let said = said.map_err(|_| format!("{status}, cut off"))?;
        if status.is_success() {
            return Ok(End::Answered(said));
        }
        let code = said.get("code").and_then(Value::as_str);
        let code = code.unwrap_or("without a code");
        let why = format!("{} {code}", status.as_u16());
        if OVERLOADED.contains(&code) {
            let told = after.map(|seconds| End::SentAway(Duration::from_secs(seconds)));
            return Ok(told.unwrap_or_else(|| End::Failed(format!("{why} without Retry-After"))));
        }
        match status {
            StatusCode::TOO_MANY_REQUESTS => Ok(End::Refused),
            _ if status.is_server_error() => Err(why),
            _ => Ok(End::Failed(why)),
        }
    }
}
