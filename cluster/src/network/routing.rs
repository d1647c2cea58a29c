//! Carries the requests with which the gateways' routers follow each other. Their content is not the cluster's concern.

use std::sync::Weak;

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::Deadline;
use ultrakv_cluster_transport::peer::{Caller as _, PeerMessage};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use crate::handle::ClusterHandle;

/// The header of requests and responses, with the version of their payload. Earlier releases refuse it as a malformed loan request.
pub(super) const HEADER: &[u8] = b"\xa9router-v1";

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

impl ClusterHandle {
    /// The other members.
    #[must_use]
    pub fn peers(&self) -> Vec<NodeId> {
        let view = self.inner.local.consensus.view();
        let members = view.members().present().map(|(node, _)| node);
        members.filter(|node| *node != self.node_id()).collect()
    }

    /// Serves [`Self::call_router`] requests for as long as `handler` lives. Only the first call has an effect.
    pub fn serve_router(&self, handler: Weak<RouterHandler>) {
        self.inner.handlers.router.get_or_init(|| handler);
    }

    /// Sends a request to a member's router, and returns the response; `None` if it has no router, or does not respond in time.
    pub async fn call_router(
        &self,
        peer: NodeId,
        request: Bytes,
        deadline: Deadline,
    ) -> Option<Bytes> {
        let transports = self.inner.local.transports.as_ref()?;
        let response = transports
            .call(peer, message(Kind::Rate, request), deadline)
            .await;
        Some(response.ok()?.payload)
    }
}
