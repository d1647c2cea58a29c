//! Serves one request from a peer, with timeouts for reading and handling it. A malformed request gets an explicit refusal.
//!
//! The handler is cancelled when the caller stops waiting. A panic in the responder fails only that request.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt as _;
use quinn::{RecvStream, SendStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use ultrakv_base::to_u64;
use ultrakv_wire::frame::{Kind, WireError};

use super::serve::InboundConnection;
use super::stream::{
    FrameReadError, FrameReader, Outgoing, QuicMessageStream, STREAM_BIT, encode, open_frame, write,
};
use super::{CLOSE_GRACE, code, incarnation};
use crate::hello::{Hello, refusal, refused, refused_frame};
use crate::peer::{PeerMessage, Refused};
use crate::respond;
use crate::respond::stopping;

/// Reads a request from a stream and responds to it.
pub(super) async fn serve_request(
    served: Arc<InboundConnection>,
    send: SendStream,
    recv: RecvStream,
    request_permit: Option<OwnedSemaphorePermit>,
) {
    let shared = &served.shared;
    let mut send = Outgoing::new(send);
    let mut reader = FrameReader::with_budget(recv, Arc::clone(&shared.request_budget));
    let read = timeout(shared.limits.read_within, reader.next()).await;
    let frame = match read {
        Ok(Ok(Some(frame))) => frame,
        // An empty or abandoned stream needs no response.
        Ok(Ok(None) | Err(FrameReadError::Reset(_) | FrameReadError::Lost(_))) => return,
        Ok(Err(FrameReadError::Wire(error))) => {
            refuse_frame(&served, &mut send, &error).await;
            reader.stop(code::NO_FRAME);
            return;
        }
        Err(_) => {
            shared.meters.frame_refused("lane_slow");
            let rejection = refused(
                "lane_slow",
                "the request was not brought in time",
                "send the whole request at once",
            );
            reply(&served, &mut send, 0, Err(rejection)).await;
            reader.stop(code::TOO_SLOW);
            return;
        }
    };
    // A frame that names another node closes the connection, so no response is needed.
    let opened = open_frame(shared, &served.connection, served.peer.node, frame);
    let Ok((request, message)) = opened else {
        return;
    };
    if request & STREAM_BIT != 0 {
        drop(request_permit);
        stream(served, send, reader, request, message).await;
        return;
    }
    if reader.has_more() {
        let error = WireError::Header {
            kind: message.kind,
            reason: "more follows a request".to_owned(),
        };
        refuse_frame(&served, &mut send, &error).await;
        return;
    }
    let _in_flight = shared.inbound.begin();
    let outcome = {
        // Polled only if the response is not ready at once, so that a quick response does not pay for it.
        let stopped = send.send.stopped();
        tokio::select! {
            biased;
            response = respond(&served, message) => Some(response),
            _ = stopped => None,
        }
    };
    match outcome {
        Some(response) => reply(&served, &mut send, request, response).await,
        None => shared.meters.response_failed("lane_cancelled"),
    }
}

async fn respond(served: &InboundConnection, message: PeerMessage) -> Result<PeerMessage, Refused> {
    let shared = &served.shared;
    if shared.is_stopping() {
        return Err(stopping());
    }
    if message.kind == Kind::Hello {
        return hello(served, &message).await;
    }
    let node = served.peer.node;
    let within = shared.limits.answer_within;
    let response = respond::respond(&*shared.responder, &shared.meters, within, node, message);
    Ok(response.await?.into_message())
}

async fn hello(served: &InboundConnection, message: &PeerMessage) -> Result<PeerMessage, Refused> {
    let theirs = message.header::<Hello>();
    let theirs = theirs.map_err(|error| refused_frame(&error))?;
    let node = served.peer.node;
    let from = served.connection.remote_address();
    incarnation::admit(&served.shared, node, theirs.boot, Some(from)).await?;
    served.peer.dialled_from(from);
    served
        .shared
        .inbound
        .set_boot(node, &served.connection, theirs.boot);
    let ours = served.shared.hello.to_message(Kind::Answer);
    ours.map_err(|error| refused_frame(&error))
}

async fn refuse_frame(served: &InboundConnection, send: &mut Outgoing, error: &WireError) {
    served.shared.meters.frame_refused(error.code());
    tracing::debug!(peer = %served.peer.node, code = error.code(), %error, "a frame was refused");
    let request = match error {
        WireError::UnknownKind { request, .. } => *request,
        _ => 0,
    };
    reply(served, send, request, Err(refused_frame(error))).await;
}

/// Sends a response within the timeout. A peer that reads too slowly loses it.
async fn reply(
    served: &InboundConnection,
    send: &mut Outgoing,
    request: u64,
    response: Result<PeerMessage, Refused>,
) {
    let shared = &served.shared;
    let response = match response {
        Ok(response) => PeerMessage {
            kind: Kind::Answer,
            ..response
        },
        Err(rejection) => refusal(&rejection),
    };
    let frame = encode(shared, request, &response).or_else(|error| {
        shared.meters.response_failed(error.code());
        tracing::error!(code = error.code(), %error, "an answer to a peer cannot be sent");
        encode(shared, request, &refusal(&refused_frame(&error)))
    });
    let Ok(frame) = frame else {
        return;
    };
    if let Ok(Ok(())) = timeout(shared.limits.answer_within, write(&mut send.send, frame)).await {
        send.finish();
        shared.meters.requests_in.increment(1);
        shared
            .meters
            .bytes_out
            .increment(to_u64(response.len_bytes()));
        if shared.is_stopping() {
            // A connection close overtakes written data, so wait for the peer's acknowledgement first.
            drop(timeout(CLOSE_GRACE, send.send.stopped()).await);
        }
    }
}

/// Passes a frame stream to the responder and waits until the responder is done with it.
async fn stream(
    served: Arc<InboundConnection>,
    mut send: Outgoing,
    reader: FrameReader,
    request: u64,
    first: PeerMessage,
) {
    let shared = &served.shared;
    if shared.is_stopping() {
        return reply(&served, &mut send, request, Err(stopping())).await;
    }
    let Ok(permit) = Arc::clone(&served.streams).try_acquire_owned() else {
        let rejection = refused(
            "lane_streams",
            "this peer has as many streams open as it may",
            "end one of them first",
        );
        return reply(&served, &mut send, request, Err(rejection)).await;
    };
    // A stream whose connection is over has no priority to set.
    drop(send.send.set_priority(-1));
    let node = served.peer.node;
    let stream = Box::new(QuicMessageStream {
        shared: Arc::clone(shared),
        connection: served.connection.clone(),
        peer: node,
        request,
        send,
        reader,
        permit: Some(permit),
        torn: false,
    });
    let handled = AssertUnwindSafe(async { shared.responder.stream(node, first, stream).await });
    if handled.catch_unwind().await.is_err() {
        shared.meters.response_failed("lane_panic");
        tracing::error!(code = "panic", peer = %node, "the handler of a peer's stream panicked");
    }
}
