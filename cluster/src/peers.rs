//! The other members as the gateway needs them: their addresses, and the requests with which their routers follow each other.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use ultrakv_actors::Deadline;
use ultrakv_cluster_transport::peer::{Caller as _, PeerMessage};
use ultrakv_cluster_transport::tls::Identity;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use crate::local::LocalNode;

/// The header of requests and responses, with the version of their payload. Earlier releases refuse it as a malformed loan request.
pub(crate) const HEADER: &[u8] = b"\xa9router-v1";

/// Handles a request of another node's router. It runs on the transport's threads, so it must not block.
pub type RouterHandler = dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync;

const fn message(kind: Kind, payload: Bytes) -> PeerMessage {
    let header = Bytes::from_static(HEADER);
    PeerMessage {
        kind,
        header,
        payload,
    }
}

/// How clients reach a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Endpoint {
    /// The member's node id.
    pub id: NodeId,
    /// `host:port` of the member's HTTP listener; empty if the member advertises none.
    pub address: String,
}

/// The cluster's members, and this node's connections to them.
pub struct Peers {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) router: Arc<OnceLock<Weak<RouterHandler>>>,
}

impl Peers {
    /// Whether this node can never have peers.
    #[must_use]
    pub fn is_standalone(&self) -> bool {
        !self.local.is_member()
    }

    /// How clients reach a member.
    #[must_use]
    pub fn endpoint(&self, id: NodeId) -> Endpoint {
        let view = self.local.consensus.view();
        let member = view.members().get(id);
        let address = member.map(|member| member.addresses.http.clone());
        Endpoint {
            id,
            address: address.unwrap_or_default(),
        }
    }

    /// This node, then the other members that are alive.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let view = self.local.consensus.view();
        let me = self.local.me;
        let members = view.members().iter();
        let others = members.filter(|(id, member)| *id != me && member.state.is_alive());
        let ids = std::iter::once(me).chain(others.map(|(id, _)| id));
        ids.map(|id| self.endpoint(id)).collect()
    }

    /// Returns the addresses of this node's control and bulk transports; `None` on a standalone node.
    #[must_use]
    pub fn transport_addresses(&self) -> Option<(SocketAddr, SocketAddr)> {
        let transports = self.local.transports.as_ref()?;
        Some((
            transports.quic.local_addr().ok()?,
            transports.bulk.local_addr(),
        ))
    }

    /// The certificates by which this node proves its membership; none for a standalone node.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        Some(self.local.transports.as_ref()?.quic.identity())
    }

    /// The other members.
    #[must_use]
    pub fn others(&self) -> Vec<NodeId> {
        self.local.other_members()
    }

    /// Serves [`Self::call_router`] requests for as long as `handler` lives. Only the first call has an effect.
    pub fn serve_router(&self, handler: Weak<RouterHandler>) {
        self.router.get_or_init(|| handler);
    }

    /// Sends a request to a member's router, and returns the response; `None` if it has no router, or does not respond in time.
    pub async fn call_router(
        &self,
        peer: NodeId,
        request: Bytes,
        deadline: Deadline,
    ) -> Option<Bytes> {
        let transports = self.local.transports.as_ref()?;
        let response = transports
            .call(peer, message(Kind::Rate, request), deadline)
            .await;
        Some(response.ok()?.payload)
    }
}
