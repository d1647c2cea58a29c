//! Runs the responder for one request, with a timeout. A panic fails only that request.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::timeout;
use ultrakv_wire::NodeId;

use super::hello::refused;
use super::telemetry::TransportMetrics;
use crate::peer::{Gathered, PeerMessage, Refused, Responder};

/// Returns the responder's response, or a refusal if it panics or times out.
pub(super) async fn respond(
    responder: &dyn Responder,
    meters: &TransportMetrics,
    within: Duration,
    node: NodeId,
    request: PeerMessage,
) -> Result<Gathered, Refused> {
    // The call itself is inside, because a responder may panic before it returns its future.
    let response = async { responder.respond(node, request).await };
    guarded(response, meters, within, node).await
}

/// As [`respond`], for any handler.
pub(super) async fn guarded(
    response: impl Future<Output = Result<Gathered, Refused>>,
    meters: &TransportMetrics,
    within: Duration,
    node: NodeId,
) -> Result<Gathered, Refused> {
    match timeout(within, AssertUnwindSafe(response).catch_unwind()).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => {
            meters.response_failed("lane_panic");
            tracing::error!(code = "panic", peer = %node, "the handler of a peer's request panicked");
            Err(refused(
                "lane_panic",
                "the node failed while it answered",
                "report it with the log of that node",
            ))
        }
        Err(_) => {
            meters.response_failed("lane_late");
            Err(refused(
                "lane_late",
                "the node did not answer in time",
                "try again after a moment",
            ))
        }
    }
}

/// The refusal that a stopping transport sends.
pub(super) fn stopping() -> Refused {
    refused(
        "lane_stopping",
        "the node stops",
        "ask another node, or this one when it is back",
    )
}
