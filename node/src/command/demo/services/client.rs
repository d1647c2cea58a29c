//! HTTP client for the service listeners of all demo nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Client, StatusCode};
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
/// The demo has no rate limits, so both statuses mean that the node is overloaded.
const BUSY: [StatusCode; 2] = [
    StatusCode::SERVICE_UNAVAILABLE,
    StatusCode::TOO_MANY_REQUESTS,
];

/// A client for the service listeners, addressed by node and service.
pub(super) struct ServiceClient {
    http: Client,
    clock: Clock,
    /// For each node, the address of each service.
    nodes: Vec<BTreeMap<String, SocketAddr>>,
}

/// An HTTP request to a service: a POST if it has a body, and otherwise a GET.
pub(super) struct Request<'a> {
    pub(super) path: &'a str,
    pub(super) body: Option<Value>,
}

/// A service's HTTP response.
#[derive(Debug)]
pub(super) struct ServiceResponse {
    /// The JSON body; `null` if it has none.
    pub(super) body: Value,
    /// The time from sending the request to the end of the response.
    pub(super) elapsed: Duration,
}

impl ServiceClient {
    /// Creates a client for a cluster's nodes.
    pub(super) fn new(cluster: &DemoCluster, clock: &Clock) -> Result<Self, Failure> {
        let nodes = cluster.nodes().iter();
        Ok(Self {
            http: crate::client::plain_client()?,
            clock: clock.clone(),
            nodes: nodes.map(|node| node.announced.services.clone()).collect(),
        })
    }

    /// The number of nodes in the demo cluster.
    pub(super) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Sends a request to a service's listener on a node, and repeats it while the node is busy.
    pub(super) async fn send(
        &self,
        at: usize,
        service: &str,
        request: &Request<'_>,
    ) -> Result<ServiceResponse, Failure> {
        let address = self.nodes.get(at).and_then(|node| node.get(service));
        let address = address.ok_or_else(|| {
            Failure::new(
                Status::Failed,
                format!("a node has no listener for {service}"),
            )
        })?;
        let url = format!("http://{address}{}", request.path);
        let to_failure = |error: reqwest::Error| Failure::caused(&format!("calling {url}"), &error);
        let deadline = self.clock.deadline(RETRY_TIMEOUT);
        loop {
            let call = match &request.body {
                // Without this header, a sampled response is not given again.
                Some(body) => self
                    .http
                    .post(&url)
                    .json(body)
                    .header("cache-control", "max-stale"),
                None => self.http.get(&url),
            };
            let stopwatch = self.clock.stopwatch();
            let response = call.timeout(REQUEST_TIMEOUT).send().await;
            let response = response.map_err(to_failure)?;
            if BUSY.contains(&response.status()) && !deadline.passed(self.clock.now()) {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            let bytes = response.bytes().await.map_err(to_failure)?;
            return Ok(ServiceResponse {
                elapsed: stopwatch.elapsed(),
                body: serde_json::from_slice(&bytes).unwrap_or_default(),
            });
        }
    }
}
