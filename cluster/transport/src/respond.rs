//! Runs the responder for one request, with a timeout. A panic fails only that request.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::timeout;
use ultrakv_wire::NodeId;

use super::hello::refused;
use super::telemetry::TransportMetrics;
use crate::peer::{Parcel, Refused, Responder};

/// The responder's answer, or why there is none.
pub(super) async fn respond(
    responder: &dyn Responder,
    meters: &TransportMetrics,
    within: Duration,
    node: NodeId,
    ask: Parcel,
) -> Result<Parcel, Refused> {
    // The call itself is inside, since a responder may panic before it gives its future.
    let answer = AssertUnwindSafe(async { responder.answer(node, ask).await }).catch_unwind();
    match timeout(within, answer).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) => {
            meters.answer_failed("lane_panic");
            tracing::error!(peer = %node, "the handler of a peer's request panicked");
            Err(refused(
                "lane_panic",
                "the node failed while it answered",
                "report it with the log of that node",
            ))
        }
        Err(_) => {
            meters.answer_failed("lane_late");
            Err(refused(
                "lane_late",
                "the node did not answer in time",
                "try again after a moment",
            ))
        }
    }
}

/// What a lane that stops says to whoever asks.
pub(super) fn stopping() -> Refused {
    refused(
        "lane_stopping",
        "the node stops",
        "ask another node, or this one when it is back",
    )
}
