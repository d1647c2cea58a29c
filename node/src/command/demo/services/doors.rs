//! HTTP client for the service listeners of all demo nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Client, Method, StatusCode, Url};
use serde_json::Value;
use ultrakv_actors::clock::Clock;

use super::super::cluster::DemoCluster;
use crate::exit::{Failure, Status};

/// How long one request may take: the first of a service computes all that its prompts begin with.
const ANSWER_WITHIN: Duration = Duration::from_secs(120);
/// How long a client asks again for what cannot be answered at the moment.
const AGAIN_WITHIN: Duration = Duration::from_secs(120);
/// Between two tries.
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// The codes of a task whose file is still being made, and of one that is still about to rest.
const UNFINISHED: [&str; 2] = ["task_file_unknown", "task_not_paused"];

/// The doors, by node and service.
pub(super) struct Doors {
    http: Client,
    clock: Clock,
    nodes: Vec<Node>,
}

struct Node {
    name: String,
    services: BTreeMap<String, SocketAddr>,
}

/// What is sent.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Request {
    pub(super) method: Method,
    /// With its parameters filled in.
    pub(super) path: String,
    pub(super) query: Vec<(String, String)>,
    pub(super) body: Option<Value>,
}

/// What is answered.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    /// `null` for a file.
    pub(super) body: Value,
    /// From sending the request to the end of the answer.
    pub(super) elapsed: Duration,
}

impl Request {
    /// Asks for a path.
    pub(super) fn get(path: &str) -> Self {
        Self {
            method: Method::GET,
            path: path.to_owned(),
            query: Vec::new(),
            body: None,
        }
    }

    /// Sends something to a path.
    pub(super) fn post(path: &str, body: Value) -> Self {
        Self {
            method: Method::POST,
            body: Some(body),
            ..Self::get(path)
        }
    }

    /// Whether both do something with the same thing, as `/runs/7/start` and `/runs/7/pause`.
    pub(super) fn is_beside(&self, other: &Self) -> bool {
        fn thing(path: &str) -> Option<&str> {
            Some(path.rsplit_once('/')?.0)
        }
        self.method == other.method && thing(&self.path) == thing(&other.path)
    }
}

impl Answer {
    /// The stable code of a refusal.
    pub(super) fn code(&self) -> Option<&str> {
        self.body.get("code").and_then(Value::as_str)
    }

    /// Whether it says to come back. Nobody is held to a rate in the demo: 429 is the word of a node that has too much to do.
    fn is_early(&self) -> bool {
        let is_busy = [
            StatusCode::SERVICE_UNAVAILABLE,
            StatusCode::TOO_MANY_REQUESTS,
        ];
        is_busy.contains(&self.status) || self.code().is_some_and(|code| UNFINISHED.contains(&code))
    }
}

impl Doors {
    /// The doors of a cluster's nodes.
    pub(super) fn new(cluster: &DemoCluster, clock: &Clock) -> Result<Self, Failure> {
        let nodes = cluster.nodes().iter().map(|node| Node {
            name: node.name.clone(),
            services: node.announced.services.clone(),
        });
        Ok(Self {
            http: crate::client::plain_client()?,
            clock: clock.clone(),
            nodes: nodes.collect(),
        })
    }

    /// How many nodes there are.
    pub(super) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The name of a node.
    pub(super) fn node(&self, at: usize) -> &str {
        self.nodes.get(at).map_or("", |node| node.name.as_str())
    }

    /// The services that have doors.
    pub(super) fn services(&self) -> impl Iterator<Item = &str> {
        let first = self.nodes.first().into_iter();
        first.flat_map(|node| node.services.keys().map(String::as_str))
    }

    /// Asks a service at its door on a node, and again while the answer says to come back.
    pub(super) async fn ask(
        &self,
        (at, service): (usize, &str),
        request: &Request,
    ) -> Result<Answer, Failure> {
        let deadline = self.clock.deadline(AGAIN_WITHIN);
        loop {
            let answer = self.ask_once((at, service), request).await?;
            if !answer.is_early() || deadline.passed(self.clock.now()) {
                return Ok(answer);
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }

    async fn ask_once(
        &self,
        (at, service): (usize, &str),
        request: &Request,
    ) -> Result<Answer, Failure> {
        let name = self.node(at);
        let door = self
            .nodes
            .get(at)
            .and_then(|node| node.services.get(service));
        let door = door.ok_or_else(|| {
            Failure::new(
                Status::Failed,
                format!("{name} has no listener for {service}"),
            )
        })?;
        let Request {
            method,
            path,
            query,
            body,
        } = request;
        let doing = format!("sending {method} {path} to {service} at {name}");
        let url = format!("http://{door}{path}");
        let url = match query.as_slice() {
            [] => Url::parse(&url),
            query => Url::parse_with_params(&url, query),
        };
        let url = url.map_err(|error| Failure::caused(&doing, &error))?;
        let mut sent = self
            .http
            .request(method.clone(), url)
            .timeout(ANSWER_WITHIN);
        if let Some(body) = body {
            sent = sent.json(body);
        }
        let lost = |error: reqwest::Error| Failure::caused(&doing, &error);
        let stopwatch = self.clock.stopwatch();
        let answer = sent.send().await.map_err(lost)?;
        let status = answer.status();
        let bytes = answer.bytes().await.map_err(lost)?;
        Ok(Answer {
            status,
            elapsed: stopwatch.elapsed(),
            body: serde_json::from_slice(&bytes).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn whoever_is_sent_away_comes_back_and_whoever_is_refused_does_not() {
        let check = |status: StatusCode, code: &str, is_early: bool| {
            let answer = Answer {
                status,
                body: json!({"code": code}),
                elapsed: Duration::ZERO,
            };
            assert_eq!(answer.is_early(), is_early, "{status} {code}");
        };
        check(StatusCode::TOO_MANY_REQUESTS, "queue_too_long", true);
        check(StatusCode::SERVICE_UNAVAILABLE, "stopped", true);
        check(StatusCode::NOT_FOUND, "task_file_unknown", true);
        check(StatusCode::NOT_FOUND, "task_unknown", false);
        check(StatusCode::OK, "", false);
    }
}
