//! Finds out whether a silent server works. It is also silent while it computes long prompts, or responses that are not streamed.
//!
//! A full server makes a request for one token wait, just as a hung one does. But its engine shows progress, and it serves its queue
//! in order. A server on which a later probe overtakes an earlier one has lost requests.

use std::sync::Arc;

use axum::http::{Method, StatusCode};
use tokio::time::{sleep, timeout};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::outbound::Call;

use super::attempt::Job;
use super::engine;
use super::fleet::Server;
use super::peers::Routing;

/// The prompt bytes that even a slow engine computes in a millisecond. A request gives a silent server that much more time.
const SLOW_BYTES_PER_MS: u64 = 10;

impl Job<'_> {
    /// Completes once the server has shown no work for its `timeout`, or may have lost the request that it got at `sent_ms`.
    pub(super) async fn until_silent(&self, server: &Arc<Server>, sent_ms: u64) {
        let silence_ms_max = server.timeout_ms() + self.prompt.bytes / SLOW_BYTES_PER_MS;
        let silence_ms = || {
            let health = server.health();
            if sent_ms < health.lost_before_ms {
                self.now_ms() - sent_ms
            } else {
                health.silence_ms(self.now_ms())
            }
        };
        loop {
            sleep(server.target.timeout() / 8).await;
            self.probe_if_due(server, true);
            if silence_ms() >= silence_ms_max {
                return;
            }
        }
    }

    /// Starts a probe of a server that has been silent for half its `timeout`. It ends with the server's last request at the latest.
    pub(super) fn probe_if_due(&self, server: &Arc<Server>, wants_token: bool) {
        if !server
            .health()
            .take_probe(server.timeout_ms() / 2, self.now_ms())
        {
            return;
        }
        let body = self.api.probe(&self.model).filter(|_| wants_token);
        let call = body.map(|it| {
            Call::new(Method::POST, self.api.path(), Deadline::NEVER)
                .json(&it)
                .relayed()
        });
        let probe = Probe {
            server: Arc::clone(server),
            routing: Arc::clone(&self.servers.routing),
        };
        tokio::spawn(probe.run(call));
    }
}

#[derive(PartialEq, Eq)]
enum Response {
    Token,
    Full,
}

struct Probe {
    server: Arc<Server>,
    routing: Arc<Routing>,
}

impl Probe {
    async fn run(self, call: Option<Call>) {
        let token = async {
            let Some(call) = &call else {
                sleep(self.server.target.timeout()).await;
                return false;
            };
            tokio::select! {
                biased;
                () = self.until_response(call) => {}
                sent_ms = self.until_overtaken(call) => self.server.health().lost_before_ms = sent_ms,
            }
            true
        };
        let is_working = tokio::select! {
            has_token = token => has_token,
            () = self.until_progress() => true,
            () = self.until_idle() => false,
        };
        let mut health = self.server.health();
        health.is_probed = false;
        if is_working {
            health.produced(self.routing.now_ms());
        }
    }

    async fn pause(&self, eighths_of_timeout: u32) {
        sleep(self.server.target.timeout() / 8 * eighths_of_timeout).await;
    }

    async fn send(&self, call: &Call) -> Option<Response> {
        let mut reply = self.server.call(call).await.ok()?;
        match reply.status {
            StatusCode::TOO_MANY_REQUESTS => Some(Response::Full),
            StatusCode::SERVICE_UNAVAILABLE => reply.retry_after().map(|_| Response::Full),
            status if status.is_success() => reply.next().await.ok()?.map(|_| Response::Token),
            _ => None,
        }
    }

    async fn until_response(&self, call: &Call) {
        while self.send(call).await.is_none() {
            self.pause(1).await;
        }
    }

    /// Sends later probes, and returns when the one that got a token was sent. The first probe has time to finish beside it.
    async fn until_overtaken(&self, call: &Call) -> u64 {
        loop {
            self.pause(3).await;
            let sent_ms = self.routing.now_ms();
            if timeout(self.server.target.timeout() / 2, self.send(call)).await
                == Ok(Some(Response::Token))
            {
                self.pause(2).await;
                return sent_ms;
            }
        }
    }

    async fn until_progress(&self) {
        let target = &self.server.target;
        let mut first = None;
        while !engine::is_running(target).await {
            let ranks = engine::generated_tokens(target).await.unwrap_or_default();
            if ranks
                .get(self.server.rank)
                .is_some_and(|tokens| *tokens > *first.get_or_insert(*tokens))
            {
                return;
            }
            self.pause(1).await;
        }
    }

    async fn until_idle(&self) {
        while self.server.health().calls > 0 {
            self.pause(1).await;
        }
    }
}
