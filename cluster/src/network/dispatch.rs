//! Maps each kind of message to the transport that carries it and to the handler that serves it.
//!
//! Requests are refused until their handler has started.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::sync::Semaphore;
use tracing::Instrument as _;
use ultrakv_actors::Deadline;
use ultrakv_actors::telemetry::ROUTE;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::mesh::Mesh;
use ultrakv_cluster_transport::peer::{
    Caller, Gathered, MessageStream, Payload, PayloadResponder, PeerError, PeerMessage, Refused,
    Responder,
};
use ultrakv_cluster_transport::{BulkTransport, QuicTransport, trace};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::routing::RouterHandler;
use super::subject::Subject;
use super::whereabouts;
use crate::backup;
use crate::block::BlockService;
use crate::entry::{EntryHost, EntryRouter};
use crate::local::LocalNode;
use crate::prompt::Prompts;
use crate::rate::Rates;

/// Sends to other nodes: block bytes over the bulk transport, entries over its link if one is open, and everything else over QUIC.
pub(crate) struct Transports {
    pub(crate) quic: QuicTransport,
    pub(crate) bulk: BulkTransport,
}

impl Transports {
    fn of(&self, kind: Kind) -> &dyn Caller {
        match kind {
            Kind::BlockRead | Kind::BlockWrite => &self.bulk,
            _ => &self.quic,
        }
    }
}

impl Caller for Transports {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        let request = trace::inject(request);
        if request.kind == Kind::Entry
            && let Some(link) = self.bulk.entry_link(peer)
        {
            return link.call(request, deadline).boxed();
        }
        self.of(request.kind).call(peer, request, deadline)
    }

    fn call_gathered(
        &self,
        peer: NodeId,
        request: Gathered,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        let request = Gathered::new(trace::inject(request.message), request.pieces);
        self.of(request.message.kind)
            .call_gathered(peer, request, deadline)
    }

    fn post(&self, peer: NodeId, message: PeerMessage) -> bool {
        if message.kind == Kind::EntryNote
            && let Some(link) = self.bulk.entry_link(peer)
        {
            return link.post(&message);
        }
        self.of(message.kind).post(peer, message)
    }

    fn open(
        &self,
        peer: NodeId,
        first: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        self.of(first.kind).open(peer, first, deadline)
    }
}

/// The transport of a single-node cluster: every call fails.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoPeers;

fn no_peers(peer: NodeId) -> PeerError {
    PeerError::Unreachable {
        peer,
        reason: "this node is a single-node cluster".to_owned(),
    }
}

impl Caller for NoPeers {
    fn call(
        &self,
        peer: NodeId,
        _request: PeerMessage,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        async move { Err(no_peers(peer)) }.boxed()
    }

    fn post(&self, _peer: NodeId, _message: PeerMessage) -> bool {
        false
    }

    fn open(
        &self,
        peer: NodeId,
        _first: PeerMessage,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        async move { Err(no_peers(peer)) }.boxed()
    }
}

/// The handlers of other nodes' requests. Each is set once its component has started.
#[derive(Default)]
pub(crate) struct Handlers {
    pub(crate) consensus: OnceLock<Consensus>,
    pub(crate) tenures: OnceLock<Arc<Tenures>>,
    pub(crate) entries: OnceLock<(EntryRouter, EntryHost)>,
    pub(crate) blocks: OnceLock<BlockService>,
    pub(crate) mesh: OnceLock<Mesh>,
    pub(crate) rates: OnceLock<Rates>,
    pub(crate) local: OnceLock<Weak<LocalNode>>,
    pub(crate) prompts: OnceLock<Weak<Prompts>>,
    pub(crate) router: OnceLock<Weak<RouterHandler>>,
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handlers")
    }
}

fn started<T>(handler: &OnceLock<T>) -> Result<&T, Refused> {
    handler.get().ok_or_else(not_ready)
}

/// A handler that has started, and has not stopped.
fn running<T: ?Sized>(handler: &OnceLock<Weak<T>>) -> Result<Arc<T>, Refused> {
    started(handler)?.upgrade().ok_or_else(not_ready)
}

const fn response_with(header: Bytes, payload: Bytes) -> PeerMessage {
    PeerMessage {
        kind: Kind::Answer,
        header,
        payload,
    }
}

fn not_ready() -> Refused {
    Refused {
        code: "node_starting".to_owned(),
        message: "this node is not ready to answer that yet".to_owned(),
        hint: "ask again in a moment".to_owned(),
    }
}

fn misplaced(kind: Kind) -> Refused {
    Refused {
        code: "wire_misplaced".to_owned(),
        message: format!("a frame of kind {kind:?} asks for no answer here"),
        hint: "compare the versions of both nodes".to_owned(),
    }
}

impl Handlers {
    async fn serve(
        &self,
        peer: NodeId,
        request: PeerMessage,
        payload: Option<Payload<'_>>,
    ) -> Result<Gathered, Refused> {
        let subject = Subject::of(&request).ok_or_else(|| misplaced(request.kind))?;
        let response = match subject {
            Subject::Raft => started(&self.consensus)?.serve(peer, request).await,
            Subject::Tenure => started(&self.tenures)?.serve(peer, &request).await,
            Subject::Entries => {
                let (entries, _) = started(&self.entries)?;
                entries.serve_entry(peer, request).await
            }
            Subject::Blocks => return started(&self.blocks)?.respond(peer, request, payload).await,
            Subject::Backup => {
                let node = running(&self.local)?;
                backup::serve(&node, &request).await
            }
            Subject::Router => {
                let router = running(&self.router)?;
                let payload = router(request.payload).await;
                Ok(response_with(request.header, payload))
            }
            Subject::Prompts => {
                let payload = running(&self.prompts)?.respond(request.payload).await;
                Ok(response_with(request.header, payload))
            }
            Subject::Whereabouts => {
                let payload = whereabouts::respond(&*running(&self.local)?, &request.payload);
                let payload = payload.ok_or_else(|| misplaced(request.kind))?;
                Ok(response_with(request.header, payload))
            }
            Subject::RateLoan => started(&self.rates)?.serve(&request),
        };
        response.map(Gathered::from)
    }

    fn serve_traced<'a>(
        &'a self,
        peer: NodeId,
        request: PeerMessage,
        payload: Option<Payload<'a>>,
    ) -> BoxFuture<'a, Result<Gathered, Refused>> {
        let Some(origin) = trace::extract(&request) else {
            return self.serve(peer, request, payload).boxed();
        };
        let span = tracing::debug_span!(
            target: ROUTE, "peer_request", %peer, kind = ?request.kind, request_id = &*origin.request,
            trace_id = %format_args!("{:032x}", origin.trace),
        );
        let served = async move {
            let response = self.serve(peer, request, payload).await;
            let refused = response.as_ref().err().map(|refused| refused.code.as_str());
            tracing::debug!(target: ROUTE, refused, "responded to a peer");
            response
        };
        trace::within(origin, served).instrument(span).boxed()
    }
}

impl PayloadResponder for Handlers {
    fn respond_early<'a>(
        &'a self,
        peer: NodeId,
        request: PeerMessage,
        payload: Payload<'a>,
    ) -> BoxFuture<'a, Result<Gathered, Refused>> {
        self.serve_traced(peer, request, Some(payload))
    }
}

impl Responder for Handlers {
    fn answer(
        &self,
        peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<PeerMessage, Refused>> {
        let response = self.respond(peer, request);
        response.map_ok(Gathered::into_message).boxed()
    }

    fn respond(
        &self,
        peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<Gathered, Refused>> {
        self.serve_traced(peer, request, None)
    }

    fn payload_responder(&self) -> Option<(&dyn PayloadResponder, &Semaphore)> {
        Some((self, self.blocks.get()?.arriving_bytes()))
    }

    fn take(&self, peer: NodeId, message: PeerMessage) {
        if let (Kind::EntryNote, Some((_, host))) = (message.kind, self.entries.get()) {
            host.take_note(peer, &message);
        }
    }

    fn stream(
        &self,
        peer: NodeId,
        first: PeerMessage,
        mut stream: Box<dyn MessageStream>,
    ) -> BoxFuture<'_, ()> {
        async move {
            match (first.kind, self.consensus.get(), self.mesh.get()) {
                (Kind::RaftSnapshot, Some(consensus), _) => {
                    consensus.serve_stream(peer, first, stream).await;
                }
                (Kind::Mesh, _, Some(mesh)) => mesh.accept(peer, first, stream).await,
                (kind, ..) => {
                    if let Ok(refusal) =
                        PeerMessage::new(Kind::Refusal, &misplaced(kind), Bytes::new())
                    {
                        // A peer that is gone needs no refusal.
                        drop(stream.send(refusal).await);
                    }
                }
            }
        }
        .boxed()
    }
}
