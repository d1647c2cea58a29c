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
use super::health::Status;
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

/// The attempts of one request.
pub(super) struct Dispatch<'a> {
    job: &'a Job<'a>,
    /// Whether only prefill servers are wanted, for which nothing waits.
    is_prefill: bool,
    /// The reason to report for the next server, instead of the router's.
    pub(super) reason: Option<&'static str>,
    sent: u32,
    pauses: u32,
    tried: Vec<u64>,
    /// Whether a server that was tried may do better a moment later.
    is_transient: bool,
    /// The longest context that has proved too short.
    context_too_short: usize,
    suspects: Vec<Arc<Server>>,
    rejection: Option<Box<Rejection>>,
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
    pub(super) fn new(job: &'a Job<'a>, is_prefill: bool) -> Self {
        job.servers.retries.lock().count_request();
        Self {
            job,
            is_prefill,
            reason: job.stored_at.as_ref().map(|_| "stored"),
            sent: 0,
            pauses: 0,
            tried: Vec::new(),
            is_transient: false,
            context_too_short: 0,
            suspects: Vec::new(),
            rejection: None,
        }
    }

    /// Sends the call to one server after another, and returns the first response that begins.
    pub(super) async fn open(
        &mut self,
        call: &Call,
        sink: &mut dyn Sink,
    ) -> Result<(Ticket<'a>, Opened), Failure> {
        let (mut running, mut latest) = (FuturesUnordered::new(), None);
        let mut span = Span::step("ultrakv.route");
        loop {
            match self.next_ticket(running.is_empty()).await {
                Some(ticket) => {
                    if let Some(mut span) = span.take() {
                        span.set("ultrakv.server", ticket.server.name.as_str());
                        span.set("ultrakv.route.reason", ticket.reason);
                    }
                    sink.report(UpstreamEvent::Sent);
                    latest = Some(Arc::clone(&ticket.server));
                    let number = self.sent;
                    running.push(async move {
                        let opened = ticket.send(call).await;
                        (number, ticket, opened)
                    });
                }
                None if running.is_empty() || self.is_prefill => return Err(self.failure()),
                None => {}
            }
            let job = self.job;
            let is_silent = async {
                match &latest {
                    Some(server) => job.until_silent(server).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some((number, ticket, opened)) = running.next() => match opened {
                    Ok(opened) => {
                        for _needless in number..self.sent {
                            job.servers.retries.lock().count_failed_retry();
                        }
                        return Ok((ticket, opened));
                    }
                    Err(error) => {
                        let is_final = self.failed(&ticket, error, false);
                        if running.is_empty() {
                            sink.report(UpstreamEvent::Failed);
                            is_final?;
                        }
                    }
                },
                () = is_silent => if let Some(server) = &latest
                    && self.suspects.iter().all(|it| it.address != server.address)
                {
                    tracing::warn!(server = server.name, "a model server is silent");
                    self.suspects.push(Arc::clone(server));
                },
            }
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
        is_midway: bool,
    ) -> Result<(), Failure> {
        let server = &ticket.server;
        ticket.withdraw();
        // An earlier error in a stream must not stand for this one.
        self.rejection.take_if(|it| it.is_event && is_midway);
        match error {
            AttemptError::Final(error) => return Err(Failure::Error(error)),
            AttemptError::Unsent => {
                server.listing().is_current = false;
                (self.sent, self.is_transient) = (self.sent - 1, true);
                return Ok(());
            }
            AttemptError::Silent | AttemptError::Broken => {
                tracing::warn!(server = server.name, "a model server's response broke off");
                self.is_transient = true;
                self.job.blame(server);
            }
            AttemptError::Rejected(rejection) => self.rejected(server, rejection, is_midway)?,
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
        is_midway: bool,
    ) -> Result<(), Failure> {
        let (job, status) = (self.job, rejection.status.as_u16());
        let context = server.listing().context_tokens(&job.model);
        match (status, rejection.retry_after_s()) {
            (429, seconds) | (503, seconds @ Some(_)) => {
                let ms = seconds.unwrap_or(1).saturating_mul(1_000);
                server.health().is_full_for(ms, job.now_ms());
            }
            (400 | 413, _) if context.is_some() && rejection.message().contains("context") => {
                self.context_too_short = context.unwrap_or(0);
            }
            // Another server may have this route.
            (404 | 501, _) if !job.api.has_choices() => {}
            (400 | 402 | 405..=407 | 409..=499, _) => return Err(Failure::Rejected(rejection)),
            _ => {
                let reason = rejection.message();
                tracing::warn!(
                    server = server.name,
                    status,
                    reason,
                    "a model server failed"
                );
                self.is_transient |= status >= 500;
                if is_midway {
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
    fn failure(&mut self) -> Failure {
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
    async fn next_ticket(&mut self, is_alone: bool) -> Option<Ticket<'a>> {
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
                _ if self.is_prefill => return None,
                Found::Full => drop(tokio::time::timeout(FULL_RECHECK, freed).await),
                Found::Away if self.pauses < PAUSES_MAX => {
                    self.pauses += 1;
                    // A server that has just started needs no pause, only a listing.
                    let has_failed = u32::from(self.pauses > 1 || !self.tried.is_empty());
                    tokio::time::sleep(PAUSE * self.pauses * has_failed).await;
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
        let (mut servers, now_ms) = (self.job.candidates(), self.job.now_ms());
        // A single address may be a load balancer's.
        if servers.len() > 1 || self.sent > 1 {
            servers.retain(|it| self.may_try(it) && it.status(now_ms) == Some(Status::Healthy));
        }
        keep_best(&mut servers, |it| {
            (self.job.context_lack(it), it.is_prefill)
        });
        self.take(servers)
    }

    fn may_try(&self, server: &Server) -> bool {
        (server.is_prefill || !self.is_prefill)
            && self.job.context_of(server) > self.context_too_short
            && !self.tried.contains(&server.address.server)
    }

    fn find(&mut self) -> Found<'a> {
        let (job, now_ms) = (self.job, self.job.now_ms());
        let mut servers = job.candidates();
        if servers.is_empty() && self.pauses > 0 && job.stored_at.is_none() {
            servers = job.servers.last_resorts(&job.model);
        }
        let is_away = servers.is_empty() || self.is_transient;
        servers.retain(|it| self.may_try(it));
        let takes_trial =
            |it: &&Arc<Server>| it.is_prefill == self.is_prefill && it.health().take_trial(now_ms);
        let may_be_trial = self.tried.is_empty() && job.api.uses_engine();
        if let Some(due) = servers.iter().filter(|_| may_be_trial).find(takes_trial) {
            servers = vec![Arc::clone(due)];
        } else if self.is_prefill {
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
        if self.sent + 1 == ATTEMPTS_MAX {
            // The last attempt goes to a server that is known to work, because one that has just broken still looks idle.
            let now_ms = self.job.now_ms();
            let idle_s = |it: &Server| now_ms.saturating_sub(it.health().succeeded_ms) / 1_000;
            keep_best(&mut servers, |it| (it.status(now_ms).ok_or(()), idle_s(it)));
        }
        let mut ticket = self.job.route(servers)?;
        ticket.reason = self.reason.replace("failover").unwrap_or(ticket.reason);
        self.tried.push(ticket.server.address.server);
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
    let (best, mut ranks) = (ranks.iter().min(), ranks.iter());
    servers.retain(|_| ranks.next() == best);
}

impl Server {
    pub(super) fn is_ejected(&self) -> bool {
        self.health().is_ejected()
    }

    /// The server's status, or `None` while it has all the requests that it may.
    pub(super) fn status(&self, now_ms: u64) -> Option<Status> {
        let health = self.health();
        // By then a probe would have had its response.
        let status = health.status(self.timeout_ms() * 3 / 4, now_ms);
        (health.calls < self.target.calls_max()).then_some(status)
    }
}
