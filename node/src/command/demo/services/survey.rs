//! Calls each documented path of the service listeners once. Calls rotate over the nodes, so that what one node creates is
//! read, used and deleted through the others.

use reqwest::StatusCode;
use serde::Serialize;
use serde_json::Value;

use super::super::script::Progress;
use super::doors::{Answer, Doors, Request};
use super::route::{Made, Route, routes};
use crate::exit::Failure;

/// The code of what is documented and not built.
const NOT_BUILT: &str = "not_built";
/// The code of what has ended before it could be paused or go on, and how often it is begun again.
const OVER: &str = "task_over";
const BEGUN_MAX: usize = 20;

/// One path, and what it answered.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Call {
    /// The service at whose door it was asked.
    pub(super) door: String,
    /// The service that answered there.
    pub(super) service: String,
    pub(super) method: String,
    /// As the door documents it.
    pub(super) path: String,
    pub(super) summary: String,
    pub(super) node: String,
    pub(super) status: u16,
    /// Whether it answered that it is not built yet.
    pub(super) not_built: bool,
    pub(super) milliseconds: f64,
    /// What it answered where that is neither a documented success nor "not built yet".
    pub(super) amiss: Option<String>,
}

/// Asks for everything.
pub(super) async fn run(doors: &Doors, progress: &impl Progress) -> Result<Vec<Call>, Failure> {
    let (mut made, mut calls) = (Made::default(), Vec::new());
    let mut nodes = (0..doors.len()).cycle();
    for door in doors.services() {
        progress.step(&format!("calling every documented route of {door}"));
        let document = doors.ask((0, door), &Request::get("/openapi.json")).await?;
        let mut begun: Vec<Request> = Vec::new();
        for route in routes(door, &document.body) {
            let at = nodes.next().unwrap_or_default();
            let request = route.request(&mut made);
            begun.retain(|earlier| earlier.is_beside(&request));
            let mut answer = doors.ask((at, door), &request).await?;
            for _ in 0..BEGUN_MAX {
                if begun.is_empty() || answer.code() != Some(OVER) {
                    break;
                }
                for earlier in &begun {
                    doors.ask((at, door), earlier).await?;
                }
                answer = doors.ask((at, door), &request).await?;
            }
            begun.push(request);
            progress.answered();
            made.note(&route, &answer.body);
            calls.push(Call::new(&route, (door, doors.node(at)), &answer));
        }
    }
    Ok(calls)
}

impl Call {
    fn new(route: &Route, (door, node): (&str, &str), answer: &Answer) -> Self {
        let status = answer.status;
        let not_built = status == StatusCode::NOT_IMPLEMENTED && answer.code() == Some(NOT_BUILT);
        let is_right = not_built || (status.is_success() && route.documents(status));
        let detail = answer.body.get("detail").and_then(Value::as_str);
        let amiss = format!(
            "{} {} of {door} returned {status}: {}",
            route.method,
            route.path,
            detail.unwrap_or("no detail")
        );
        Self {
            door: door.to_owned(),
            service: route.service.clone(),
            method: route.method.to_string(),
            path: route.path.clone(),
            summary: route.summary.clone(),
            node: node.to_owned(),
            status: status.as_u16(),
            not_built,
            milliseconds: answer.elapsed.as_secs_f64() * 1_000.0,
            amiss: (!is_right).then_some(amiss),
        }
    }

    /// Whether both lead to the same, and went alike: a route has several paths, and stands at the Integration System's door too.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.service == other.service
            && self.method == other.method
            && self.summary == other.summary
            && self.status == other.status
    }
}
