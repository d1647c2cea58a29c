//! Maps each kind of message to the handler that serves it.
//!
//! Requests are refused until their handler has started.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::sync::Semaphore;
use tracing::Instrument as _;
use ultrakv_actors::telemetry::ROUTE;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::mesh::Mesh;
use ultrakv_cluster_transport::peer::{
    Gathered, MessageStream, Payload, PayloadResponder, PeerMessage, Refused, Responder,
};
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::subject::Subject;
use crate::backup;
use crate::block::BlockService;
use crate::entry::{EntryHost, EntryRouter};
use crate::local::LocalNode;
use crate::membership::whereabouts;
use crate::peers::RouterHandler;
use crate::prompt::Prompts;
use crate::rate::Rates;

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
    pub(crate) router: Arc<OnceLock<Weak<RouterHandler>>>,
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
