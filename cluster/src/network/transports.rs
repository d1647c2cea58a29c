//! Maps each kind of message to the transport that carries it.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use ultrakv_actors::Deadline;
use ultrakv_cluster_transport::peer::{Caller, Gathered, MessageStream, PeerError, PeerMessage};
use ultrakv_cluster_transport::{BulkTransport, Incarnations, QuicTransport, trace};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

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

    fn incarnations(&self) -> Incarnations {
        self.quic.incarnations()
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
