//! Maps each kind of message to the transport that carries it and to the handler that serves it.
//!
//! Requests are refused until their handler has started.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tracing::Instrument as _;
use ultrakv_actors::Deadline;
use ultrakv_actors::telemetry::ROUTE;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::mesh::Mesh;
use ultrakv_cluster_transport::peer::{
    Caller, Parcel, ParcelStream, PeerError, Refused, Responder,
};
use ultrakv_cluster_transport::{BulkLane, QuicLane, trace};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::routing::{self, RouterHandler};
use crate::backup;
use crate::block::BlockService;
use crate::entry::{EntryHost, EntryRouter};
use crate::membership::ReconcilerShared;
use crate::rate::Rates;

/// Sends to other nodes: block bytes over the bulk transport, entries over its link if one is open, and everything else over QUIC.
pub(crate) struct Transports {
    pub(crate) quic: QuicLane,
    pub(crate) bulk: BulkLane,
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
        ask: Parcel,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Parcel, PeerError>> {
        let ask = trace::marked(ask);
        if ask.kind == Kind::Entry
            && let Some(link) = self.bulk.entry_link(peer)
        {
            return link.call(ask, deadline).boxed();
        }
        self.of(ask.kind).call(peer, ask, deadline)
    }

    fn post(&self, peer: NodeId, parcel: Parcel) -> bool {
        if parcel.kind == Kind::EntryNote
            && let Some(link) = self.bulk.entry_link(peer)
        {
            return link.post(&parcel);
        }
        self.of(parcel.kind).post(peer, parcel)
    }

    fn open(
        &self,
        peer: NodeId,
        first: Parcel,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn ParcelStream>, PeerError>> {
        self.of(first.kind).open(peer, first, deadline)
    }
}

/// The transport of a single-node cluster: every call fails.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoPeers;

fn alone(peer: NodeId) -> PeerError {
    PeerError::Unreachable {
        peer,
        reason: "this node is a single-node cluster".to_owned(),
    }
}

impl Caller for NoPeers {
    fn call(
        &self,
        peer: NodeId,
        _ask: Parcel,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<Parcel, PeerError>> {
        async move { Err(alone(peer)) }.boxed()
    }

    fn post(&self, _peer: NodeId, _parcel: Parcel) -> bool {
        false
    }

    fn open(
        &self,
        peer: NodeId,
        _first: Parcel,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn ParcelStream>, PeerError>> {
        async move { Err(alone(peer)) }.boxed()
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
    pub(crate) backup: OnceLock<Weak<ReconcilerShared>>,
    pub(crate) router: OnceLock<Weak<RouterHandler>>,
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handlers")
    }
}

fn not_yet() -> Refused {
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
    async fn serve(&self, peer: NodeId, ask: Parcel) -> Result<Parcel, Refused> {
        match ask.kind {
            Kind::RaftAppend | Kind::RaftVote | Kind::Forward => {
                let consensus = self.consensus.get().ok_or_else(not_yet)?;
                consensus.serve(peer, ask).await
            }
            Kind::Tenure => {
                let tenures = self.tenures.get().ok_or_else(not_yet)?;
                tenures.serve(peer, &ask).await
            }
            Kind::Entry => {
                let (entries, _) = self.entries.get().ok_or_else(not_yet)?;
                entries.serve_entry(peer, ask).await
            }
            // Only a backup's requests have a payload.
            Kind::BlockRead if !ask.payload.is_empty() => {
                let node = self
                    .backup
                    .get()
                    .and_then(Weak::upgrade)
                    .ok_or_else(not_yet)?;
                backup::serve(&node, &ask).await
            }
            Kind::BlockRead | Kind::BlockWrite | Kind::BlockAsk => {
                let blocks = self.blocks.get().ok_or_else(not_yet)?;
                blocks.serve(peer, ask).await
            }
            Kind::Rate if ask.header == routing::HEADER => {
                let router = self.router.get().and_then(Weak::upgrade);
                let response = router.ok_or_else(not_yet)?(ask.payload);
                Ok(routing::parcel(Kind::Answer, response.await))
            }
            Kind::Rate => self.rates.get().ok_or_else(not_yet)?.serve(&ask),
            kind @ (Kind::Hello
            | Kind::RaftSnapshot
            | Kind::Answer
            | Kind::Refusal
            | Kind::EntryNote
            | Kind::Mesh) => Err(misplaced(kind)),
        }
    }
}

impl Responder for Handlers {
    fn answer(&self, peer: NodeId, ask: Parcel) -> BoxFuture<'_, Result<Parcel, Refused>> {
        let Some(origin) = trace::mark(&ask) else {
            return self.serve(peer, ask).boxed();
        };
        let span = tracing::debug_span!(
            target: ROUTE, "peer_request", %peer, kind = ?ask.kind, request_id = &*origin.request,
            trace_id = %format_args!("{:032x}", origin.trace),
        );
        let served = async move {
            let answer = self.serve(peer, ask).await;
            let refused = answer.as_ref().err().map(|refused| refused.code.as_str());
            tracing::debug!(target: ROUTE, refused, "responded to a peer");
            answer
        };
        trace::within(origin, served).instrument(span).boxed()
    }

    fn take(&self, peer: NodeId, parcel: Parcel) {
        if let (Kind::EntryNote, Some((_, host))) = (parcel.kind, self.entries.get()) {
            host.take_note(peer, &parcel);
        }
    }

    fn stream(
        &self,
        peer: NodeId,
        first: Parcel,
        mut stream: Box<dyn ParcelStream>,
    ) -> BoxFuture<'_, ()> {
        async move {
            match (first.kind, self.consensus.get(), self.mesh.get()) {
                (Kind::RaftSnapshot, Some(consensus), _) => {
                    consensus.serve_stream(peer, first, stream).await;
                }
                (Kind::Mesh, _, Some(mesh)) => mesh.accept(peer, first, stream).await,
                (kind, ..) => {
                    if let Ok(refusal) =
                        Parcel::new(Kind::Refusal, &misplaced(kind), bytes::Bytes::new())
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
