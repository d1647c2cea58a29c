//! HTTP client for the service listeners of all demo nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Client, Method, StatusCode, Url};
use serde_json::Value;
use ultrakv_actors::clock::Clock;

use super::super::cluster::DemoCluster;
use crate::exit::{Failure, Status};

/// The timeout of one request. A service's first request computes its whole shared prompt prefix.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a request is retried while it fails temporarily.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Retryable error codes: the task's file is still being generated, or the task has not paused yet.
const UNFINISHED: [&str; 2] = ["task_file_unknown", "task_not_paused"];

/// A client for the service listeners, addressed by node and service.
pub(super) struct ServiceClient {
    http: Client,
    clock: Clock,
    nodes: Vec<Node>,
}

struct Node {
    name: String,
    services: BTreeMap<String, SocketAddr>,
}

/// An HTTP request to a service.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Request {
    pub(super) method: Method,
    /// The path, with its parameters filled in.
    pub(super) path: String,
    pub(super) query: Vec<(String, String)>,
    pub(super) body: Option<Value>,
    /// Whether the text of an earlier, equal request will do.
    pub(super) accepts_stale: bool,
}

/// A service's HTTP response.
#[derive(Debug)]
pub(super) struct ServiceResponse {
    pub(super) status: StatusCode,
    /// The JSON body; `null` for a file.
    pub(super) body: Value,
    /// The time from sending the request to the end of the response.
    pub(super) elapsed: Duration,
}

impl Request {
    /// Creates a GET request.
    pub(super) fn get(path: &str) -> Self {
        Self {
            method: Method::GET,
            path: path.to_owned(),
            query: Vec::new(),
            body: None,
            accepts_stale: false,
        }
    }

    /// Creates a POST request.
    pub(super) fn post(path: &str, body: Value) -> Self {
        Self {
            method: Method::POST,
            body: Some(body),
            ..Self::get(path)
        }
    }

    /// Whether both requests act on the same resource, such as `/runs/7/start` and `/runs/7/pause`.
    pub(super) fn has_same_resource(&self, other: &Self) -> bool {
        fn resource(path: &str) -> Option<&str> {
            Some(path.rsplit_once('/')?.0)
        }
        self.method == other.method && resource(&self.path) == resource(&other.path)
    }
}

impl ServiceResponse {
    /// The stable error code, if the request was refused.
    pub(super) fn code(&self) -> Option<&str> {
        self.body.get("code").and_then(Value::as_str)
    }

    /// Whether the request should be retried. The demo has no rate limits, so 429 means that the node is overloaded.
    fn is_retryable(&self) -> bool {
        let is_busy = [
            StatusCode::SERVICE_UNAVAILABLE,
            StatusCode::TOO_MANY_REQUESTS,
        ];
        is_busy.contains(&self.status) || self.code().is_some_and(|code| UNFINISHED.contains(&code))
    }
}

impl ServiceClient {
    /// Creates a client for a cluster's nodes.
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

    /// The number of nodes in the demo cluster.
    pub(super) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The name of a node.
    pub(super) fn node(&self, at: usize) -> &str {
        self.nodes.get(at).map_or("", |node| node.name.as_str())
    }

    /// The services that have a listener.
    pub(super) fn services(&self) -> impl Iterator<Item = &str> {
        let first = self.nodes.first().into_iter();
        first.flat_map(|node| node.services.keys().map(String::as_str))
    }

    /// Sends a request to a service's listener on a node, and retries while the response is retryable.
    pub(super) async fn send(
        &self,
        at: usize,
        service: &str,
        request: &Request,
    ) -> Result<ServiceResponse, Failure> {
        let deadline = self.clock.deadline(RETRY_TIMEOUT);
        loop {
            let response = self.send_once(at, service, request).await?;
            if !response.is_retryable() || deadline.passed(self.clock.now()) {
                return Ok(response);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn send_once(
        &self,
        at: usize,
        service: &str,
        request: &Request,
    ) -> Result<ServiceResponse, Failure> {
        let name = self.node(at);
        let address = self
            .nodes
            .get(at)
            .and_then(|node| node.services.get(service));
        let address = address.ok_or_else(|| {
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
            accepts_stale,
        } = request;
        let doing = format!("sending {method} {path} to {service} at {name}");
        let url = format!("http://{address}{path}");
        let url = match query.as_slice() {
            [] => Url::parse(&url),
            query => Url::parse_with_params(&url, query),
        };
        let url = url.map_err(|error| Failure::caused(&doing, &error))?;
        let mut sent = self
            .http
            .request(method.clone(), url)
            .timeout(REQUEST_TIMEOUT);
        if let Some(body) = body {
            sent = sent.json(body);
        }
        if *accepts_stale {
            sent = sent.header("cache-control", "max-stale");
        }
        let to_failure = |error: reqwest::Error| Failure::caused(&doing, &error);
        let stopwatch = self.clock.stopwatch();
        let response = sent.send().await.map_err(to_failure)?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(to_failure)?;
        Ok(ServiceResponse {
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
    fn temporary_errors_are_retried_and_refusals_are_not() {
        let check = |status: StatusCode, code: &str, is_retryable: bool| {
            let response = ServiceResponse {
                status,
                body: json!({"code": code}),
                elapsed: Duration::ZERO,
            };
            assert_eq!(response.is_retryable(), is_retryable, "{status} {code}");
        };
        check(StatusCode::TOO_MANY_REQUESTS, "queue_too_long", true);
        check(StatusCode::SERVICE_UNAVAILABLE, "stopped", true);
        check(StatusCode::NOT_FOUND, "task_file_unknown", true);
        check(StatusCode::NOT_FOUND, "task_unknown", false);
        check(StatusCode::OK, "", false);
    }
}
