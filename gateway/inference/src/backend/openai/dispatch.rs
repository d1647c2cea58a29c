//! Chooses the servers that one request is tried on, until a response begins.
//!
//! A request that waits on a silent server is also sent to a healthy one, and the first token wins, because a server that hangs looks
//! like one that is slow. Silence or an error status counts against a server only once another has served the request.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use ultrakv_gateway_core::edge::spans::Span;
use ultrakv_gateway_core::outbound::Call;

use super::attempt::{AttemptError, Job, Opened, Ticket};
use super::fleet::Server;
use super::handover::send_paired;
use super::health::Status;
use super::listing::Listed;
use super::request::Payload;
use super::wire::Rejection;
use super::{Failure, Sink, UpstreamEvent};
use crate::process::ProcessError;

/// The most servers that receive one request, since it may be what makes them fail.
const ATTEMPTS_MAX: u32 = 3;
/// How often a request waits for a server to come back: enough to outlast a restart behind a load balancer.
const PAUSES_MAX: u32 = 2;
/// The first of these pauses; the second is twice as long.
const PAUSE: Duration = Duration::from_millis(250);
/// A request that waits for a full server looks for another at this interval.
const FULL_RECHECK: Duration = Duration::from_secs(1);

/// The servers that a request is tried on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pool {
    /// Those that can give the response.
    Any,
    /// Prefillers that go before the decoder. It can do without them, so nothing waits for one.
    Prefill,
    /// Prefillers that work only together with a decoder.
    Paired,
}

impl Pool {
    pub(super) fn has(self, server: &Server) -> bool {
        let is_paired = server.is_prefill && server.bootstrap_port().is_some();
        match self {
            Self::Any => !is_paired,
            Self::Prefill => server.is_prefill && !is_paired,
            Self::Paired => is_paired,
        }
    }
}

/// When an attempt failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Before any part of a response was taken for the client.
    Opening,
    Midway,
}

/// The attempts of one request.
pub(super) struct Dispatch<'a> {
    job: &'a Job<'a>,
    pool: Pool,
    /// The reason to report for the next server, instead of the router's.
    pub(super) reason: Option<&'static str>,
    sent: u32,
    /// When the latest attempt began.
    sent_ms: u64,
    pauses: u32,
    tried: Vec<Arc<Server>>,
    /// Whether a server that was tried may do better a moment later.
    is_transient: bool,
    /// The longest context that has proved too short.
    context_too_short: usize,
    ranks_max: usize,
    suspects: Vec<Arc<Server>>,
    rejection: Option<Box<Rejection>>,
}

/// How an attempt is sent.
enum Delivery<'a> {
    /// To a prefiller and a decoder together.
    Paired,
    Single(&'a Call),
}

/// The result of looking for a server.
enum Found<'a> {
    Server(Ticket<'a>),
    /// The servers that fit have all the requests that they may.
    Full,
    /// No server is known to run, or all were tried and may recover.
    Away,
    Nothing,
}

impl<'a> Dispatch<'a> {
    pub(super) fn new(job: &'a Job<'a>, pool: Pool) -> Self {
        job.servers.retries.lock().count_request();
        Self {
            job,
            pool,
            reason: job.stored_at.as_ref().map(|_| "stored"),
            sent: 0,
            sent_ms: 0,
            pauses: 0,
            tried: Vec::new(),
            is_transient: false,
            context_too_short: 0,
            ranks_max: usize::MAX,
            suspects: Vec::new(),
            rejection: None,
        }
    }

    /// Sends the call to one server after another, and returns the first response that begins.
    pub(super) async fn open(
        &mut self,
        payload: &Payload,
        sink: &mut dyn Sink,
    ) -> Result<(Ticket<'a>, Opened), Failure> {
        let mut running = FuturesUnordered::new();
        let mut latest = None;
        let mut span = Span::step("ultrakv.route");
        loop {
            match self.next_ticket(running.is_empty()).await {
                Some(mut ticket) => {
                    let delivery = self.prepare(&mut ticket, payload);
                    if let Some(mut span) = span.take() {
                        span.set("ultrakv.server", ticket.server.name.as_str());
                        span.set("ultrakv.route.reason", ticket.reason);
                    }
                    sink.report(UpstreamEvent::Sent);
                    latest = Some(Arc::clone(&ticket.server));
                    let number = self.sent;
                    running.push(async move {
                        let opened = match delivery {
                            Delivery::Paired => Box::pin(send_paired(&ticket, payload)).await,
                            Delivery::Single(call) => ticket.send(call).await,
                        };
                        (number, ticket, opened)
                    });
                }
                None if running.is_empty() || self.pool == Pool::Prefill => {
                    return Err(self.failure());
                }
                None => {}
            }
            let job = self.job;
            let sent_ms = self.sent_ms;
            let is_silent = async {
                match &latest {
                    Some(server) => job.until_silent(server, sent_ms).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some((number, ticket, opened)) = running.next() => match opened {
                    Ok(opened) => {
                        // The attempts after the winning one were needless.
                        for _ in number..self.sent {
                            job.servers.retries.lock().count_failed_retry();
                        }
                        return Ok((ticket, opened));
                    }
                    Err(error) => {
                        let may_retry = self.failed(&ticket, error, Stage::Opening);
                        if running.is_empty() {
                            sink.report(UpstreamEvent::Failed);
                            may_retry?;
                        }
                    }
                },
                () = is_silent => if let Some(server) = &latest {
                    self.suspect_silent(server);
                },
            }
        }
    }

    /// Decides how the latest attempt is sent, and notes that on its ticket.
    fn prepare<'p>(&self, ticket: &mut Ticket<'_>, payload: &'p Payload) -> Delivery<'p> {
        let is_first = self.sent == 1;
        if self.job.needs_pair(&ticket.server) {
            ticket.is_handed_over = true;
            if is_first {
                ticket.reason = "prefilled";
            }
            return Delivery::Paired;
        }
        // Only the first attempt refers to a prefiller's result.
        let handed_over = if is_first {
            payload.handed_over.as_deref()
        } else {
            None
        };
        ticket.is_handed_over = handed_over.is_some();
        Delivery::Single(handed_over.unwrap_or(&payload.call))
    }

    fn suspect_silent(&mut self, server: &Arc<Server>) {
        if self.suspects.iter().all(|it| it.address != server.address) {
            tracing::warn!(
                code = "model_server_silent",
                server = server.name,
                "a model server is silent"
            );
            self.suspects.push(Arc::clone(server));
        }
    }

    /// Records that a server has served the request.
    pub(super) fn succeeded(&mut self, server: &Server) {
        for suspect in self
            .suspects
            .drain(..)
            .filter(|it| it.address != server.address)
        {
            self.job.blame(&suspect);
        }
    }

    /// Records a failed attempt. Returns an error if no other server would do better.
    pub(super) fn failed(
        &mut self,
        ticket: &Ticket<'_>,
        error: AttemptError,
        stage: Stage,
    ) -> Result<(), Failure> {
        let server = &ticket.server;
        ticket.withdraw();
        // An earlier error in a stream must not stand for this one.
        self.rejection
            .take_if(|it| it.is_event && stage == Stage::Midway);
        match error {
            AttemptError::Final(error) => return Err(Failure::Error(error)),
            AttemptError::Unpaired(failure) => return Err(failure),
            AttemptError::Unsent => {
                server.record(Listed::Down);
                self.sent -= 1;
                self.is_transient = true;
                return Ok(());
            }
            AttemptError::Silent | AttemptError::Broken => {
                tracing::warn!(
                    code = "response_broken",
                    server = server.name,
                    "a model server's response broke off"
                );
                self.is_transient = true;
                self.job.blame(server);
            }
            AttemptError::Rejected(rejection) => self.rejected(server, rejection, stage)?,
        }
        if self.sent > 1 {
            self.job.servers.retries.lock().count_failed_retry();
        }
        Ok(())
    }

    fn rejected(
        &mut self,
        server: &Arc<Server>,
        rejection: Box<Rejection>,
        stage: Stage,
    ) -> Result<(), Failure> {
        let job = self.job;
        let status = rejection.status.as_u16();
        let context = server.listing().context_tokens(&job.model);
        match (status, rejection.retry_after_s()) {
            (429, seconds) | (503, seconds @ Some(_)) => {
                let ms = seconds.unwrap_or(1).saturating_mul(1_000);
                server.health().mark_full_for(ms, job.now_ms());
            }
            (400 | 413, _) if context.is_some() && rejection.message().contains("context") => {
                self.context_too_short = context.unwrap_or(0);
            }
            // The server may have fewer ranks by now.
            (400, _) if server.rank > 0 && rejection.message().contains("_rank") => {
                server.listing().engine_listings_left = 0;
                self.ranks_max = 1;
            }
            // Another server may have this route.
            (404 | 501, _) if !job.api.has_choices() => {}
            // The request's own fault. 401, 403, 404 and 408 count as the server's, so another is tried.
            (400 | 402 | 405..=407 | 409..=499, _) => return Err(Failure::Rejected(rejection)),
            _ => {
                // The server's message is not logged, since it may quote the prompt.
                tracing::warn!(
                    code = "model_server_failed",
                    server = server.name,
                    status,
                    "a model server failed"
                );
                self.is_transient |= status >= 500;
                if stage == Stage::Midway {
                    job.blame(server);
                } else {
                    job.penalize(server);
                    self.suspects.push(Arc::clone(server));
                }
            }
        }
        self.rejection = Some(rejection);
        Ok(())
    }

    /// The last server's error if it says more than that the server is away.
    pub(super) fn failure(&mut self) -> Failure {
        let rejection = self.rejection.take().filter(|it| match it.status.as_u16() {
            400 | 413 => true,
            status => {
                self.job.is_relayed
                    && ((401..=501).contains(&status) || it.retry_after_s().is_some())
            }
        });
        rejection.map_or(Failure::Error(ProcessError::ServersAway), Failure::Rejected)
    }

    /// The error that a server sent inside its stream, if that was the last failure.
    pub(super) fn take_stream_error(&mut self) -> Option<Box<Rejection>> {
        self.rejection.take().filter(|it| it.is_event)
    }

    /// `is_alone` says that no other attempt is running, so that this one may wait.
    pub(super) async fn next_ticket(&mut self, is_alone: bool) -> Option<Ticket<'a>> {
        let servers = self.job.servers;
        if self.sent >= ATTEMPTS_MAX
            || self.sent > 0 && !servers.retries.lock().allows(self.job.now_ms())
        {
            return None;
        }
        if !is_alone {
            return self.find_second();
        }
        loop {
            let freed = servers.fleet.freed.notified();
            match self.find() {
                Found::Server(ticket) => return Some(ticket),
                _ if self.pool == Pool::Prefill => return None,
                Found::Full => drop(tokio::time::timeout(FULL_RECHECK, freed).await),
                Found::Away if self.pauses < PAUSES_MAX => {
                    self.pauses += 1;
                    // A server that has just started needs no pause, only a listing.
                    if self.pauses > 1 || !self.tried.is_empty() {
                        tokio::time::sleep(PAUSE * self.pauses).await;
                    }
                    if self.job.candidates().is_empty() {
                        servers.fleet.list_again().await;
                    }
                    self.tried.clear();
                }
                _ => return None,
            }
        }
    }

    /// A server for a request that still waits on another. It must be healthy, so that a saturated fleet gets no more work.
    fn find_second(&mut self) -> Option<Ticket<'a>> {
        let mut servers = self.job.candidates();
        let now_ms = self.job.now_ms();
        // The only server gets a request again if it has lost requests, as a load balancer does when a server behind it hangs.
        let is_lost = match servers.as_slice() {
            [only] => self.pool.has(only) && self.sent_ms < only.health().lost_before_ms,
            _ => false,
        };
        if !is_lost || self.sent > 1 {
            servers.retain(|it| self.may_try(it) && it.status(now_ms) == Some(Status::Healthy));
        }
        keep_best(&mut servers, |it| {
            (self.job.context_lack(it), it.is_prefill)
        });
        self.take(servers)
    }

    fn may_try(&self, server: &Server) -> bool {
        self.pool.has(server)
            && server.rank < self.ranks_max
            && self.job.context_of(server) > self.context_too_short
            && self.tried.iter().all(|it| it.address != server.address)
    }

    fn find(&mut self) -> Found<'a> {
        let job = self.job;
        let now_ms = self.job.now_ms();
        let mut servers = job.candidates();
        if servers.is_empty() && self.pauses > 0 && job.stored_at.is_none() {
            servers = job.servers.last_resorts(&job.model);
        }
        let is_away = servers.is_empty() || self.is_transient;
        servers.retain(|it| self.may_try(it));
        let takes_trial = |it: &&Arc<Server>| {
            it.is_prefill == (self.pool != Pool::Any) && it.health().take_trial(now_ms)
        };
        let may_be_trial = self.tried.is_empty() && job.api.uses_engine();
        if may_be_trial && let Some(due) = servers.iter().find(takes_trial) {
            servers = vec![Arc::clone(due)];
        } else if self.pool == Pool::Prefill {
            servers.retain(|it| !it.is_ejected());
        }
        // The length is only estimated, so a shorter context is worth a try. Prefill servers decode too if no other server does.
        keep_best(&mut servers, |it| {
            (it.is_ejected(), job.context_lack(it), it.is_prefill)
        });
        match (servers.is_empty(), is_away) {
            (true, true) => Found::Away,
            (true, false) => Found::Nothing,
            (false, _) => self.take(servers).map_or(Found::Full, Found::Server),
        }
    }

    fn take(&mut self, mut servers: Vec<Arc<Server>>) -> Option<Ticket<'a>> {
        if !self.tried.is_empty() {
            // The ranks of one server mostly fail together.
            keep_best(&mut servers, |it| {
                self.tried.iter().any(|tried| tried.id == it.id)
            });
        }
        if self.sent + 1 == ATTEMPTS_MAX {
            // The last attempt goes to a server that is known to work, because one that has just broken still looks idle.
            let now_ms = self.job.now_ms();
            let idle_s = |it: &Server| now_ms.saturating_sub(it.health().succeeded_ms) / 1_000;
            // `Err` sorts last, whereas `None` would sort first.
            keep_best(&mut servers, |it| (it.status(now_ms).ok_or(()), idle_s(it)));
        }
        let mut ticket = self.job.route(servers)?;
        ticket.reason = self.reason.unwrap_or(ticket.reason);
        self.reason = Some("failover");
        self.tried.push(Arc::clone(&ticket.server));
        self.sent_ms = self.job.now_ms();
        self.sent += 1;
        Some(ticket)
    }
}

/// Keeps the servers with the lowest rank.
pub(super) fn keep_best<R: Ord + Copy>(
    servers: &mut Vec<Arc<Server>>,
    rank: impl Fn(&Server) -> R,
) {
    let ranks: Vec<R> = servers.iter().map(|it| rank(it)).collect();
    let best = ranks.iter().min();
    let mut ranks = ranks.iter();
    servers.retain(|_| ranks.next() == best);
}

impl Server {
    pub(super) fn is_ejected(&self) -> bool {
        self.health().is_ejected()
    }

    /// The server's status, or `None` while it has all the requests that it may.
    pub(super) fn status(&self, now_ms: u64) -> Option<Status> {
        let calls_max = self.calls_max();
        let health = self.health();
        // By then a probe would have had its response.
        let status = health.status(self.timeout_ms() * 3 / 4, now_ms);
        (health.calls < calls_max).then_some(status)
    }
}
