//! Calls each documented path of the service listeners once. Calls rotate over the nodes, so that what one node creates is
//! read, used and deleted through the others.

use reqwest::StatusCode;
use serde::Serialize;
use serde_json::Value;

use super::super::script::Progress;
use super::client::{Request, ServiceClient, ServiceResponse};
use super::route::{CreatedIds, Route, routes};
use crate::exit::Failure;

/// The error code of a route that is documented but not implemented.
const NOT_BUILT: &str = "not_built";
/// The error code of a task that ended before it could be paused or resumed. The demo restarts such a task, up to `RESTARTS_MAX` times.
const TASK_OVER: &str = "task_over";
const RESTARTS_MAX: usize = 20;

/// The result of calling one path.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Call {
    /// The service whose listener was called.
    pub(super) door: String,
    /// The service that handled the request.
    pub(super) service: String,
    pub(super) method: String,
    /// The path as the listener documents it.
    pub(super) path: String,
    pub(super) summary: String,
    pub(super) node: String,
    pub(super) status: u16,
    /// Whether the response was "not implemented".
    pub(super) not_built: bool,
    pub(super) milliseconds: f64,
    /// Describes the response if it was neither a documented success nor "not implemented".
    pub(super) amiss: Option<String>,
}

/// Calls every documented route.
pub(super) async fn run(
    client: &ServiceClient,
    progress: &impl Progress,
) -> Result<Vec<Call>, Failure> {
    let mut created = CreatedIds::default();
    let mut calls = Vec::new();
    let mut nodes = (0..client.len()).cycle();
    for listener in client.services() {
        progress.step(&format!("calling every documented route of {listener}"));
        let document = client
            .send(0, listener, &Request::get("/openapi.json"))
            .await?;
        let mut preceding: Vec<Request> = Vec::new();
        for route in routes(listener, &document.body) {
            let at = nodes.next().unwrap_or_default();
            let request = route.request(&mut created);
            preceding.retain(|earlier| earlier.has_same_resource(&request));
            let mut response = client.send(at, listener, &request).await?;
            for _ in 0..RESTARTS_MAX {
                if preceding.is_empty() || response.code() != Some(TASK_OVER) {
                    break;
                }
                for earlier in &preceding {
                    client.send(at, listener, earlier).await?;
                }
                response = client.send(at, listener, &request).await?;
            }
            preceding.push(request);
            progress.request_done();
            created.record(&route, &response.body);
            calls.push(Call::new(&route, listener, client.node(at), &response));
        }
    }
    Ok(calls)
}

impl Call {
    fn new(route: &Route, listener: &str, node: &str, response: &ServiceResponse) -> Self {
        let status = response.status;
        let not_built = status == StatusCode::NOT_IMPLEMENTED && response.code() == Some(NOT_BUILT);
        let is_expected = not_built || (status.is_success() && route.documents(status));
        let detail = response.body.get("detail").and_then(Value::as_str);
        let amiss = format!(
            "{} {} of {listener} returned {status}: {}",
            route.method,
            route.path,
            detail.unwrap_or("no detail")
        );
        Self {
            door: listener.to_owned(),
            service: route.service.clone(),
            method: route.method.to_string(),
            path: route.path.clone(),
            summary: route.summary.clone(),
            node: node.to_owned(),
            status: status.as_u16(),
            not_built,
            milliseconds: response.elapsed.as_secs_f64() * 1_000.0,
            amiss: (!is_expected).then_some(amiss),
        }
    }

    /// Whether both calls reached the same route with the same status. A route has several paths, and the Integration System's
    /// listener serves it too.
    pub(super) fn has_same_route_and_status(&self, other: &Self) -> bool {
        self.service == other.service
            && self.method == other.method
            && self.summary == other.summary
            && self.status == other.status
    }
}
