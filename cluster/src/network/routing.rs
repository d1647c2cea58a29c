//! Carries the requests with which the gateways' routers follow each other. Their content is not the cluster's concern.

use std::sync::Weak;

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::Deadline;
use ultrakv_cluster_transport::peer::{Caller as _, Parcel};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use crate::handle::ClusterHandle;

/// The header of requests and responses, with the version of their payload. Earlier releases refuse it as a malformed loan request.
pub(super) const HEADER: &[u8] = b"\xa9router-v1";

/// Answers another node's router. It runs on the transport's threads, so it must not block.
pub type RouterHandler = dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync;

pub(super) const fn parcel(kind: Kind, payload: Bytes) -> Parcel {
    let header = Bytes::from_static(HEADER);
    Parcel {
        kind,
        header,
        payload,
    }
}

impl ClusterHandle {
    /// The other members.
    #[must_use]
    pub fn peers(&self) -> Vec<NodeId> {
        let view = self.inner.directed.consensus.view();
        let members = view.members().present().map(|(node, _)| node);
        members.filter(|node| *node != self.node_id()).collect()
    }

    /// Answers [`Self::ask_router`] for as long as `handler` lives. Only the first call counts.
    pub fn serve_router(&self, handler: Weak<RouterHandler>) {
        self.inner.handlers.router.get_or_init(|| handler);
    }

    /// The response of a member's router; `None` if it has none, or does not answer in time.
    pub async fn ask_router(
        &self,
        peer: NodeId,
        request: Bytes,
        deadline: Deadline,
    ) -> Option<Bytes> {
        let transports = self.inner.directed.lanes.as_ref()?;
        let response = transports
            .call(peer, parcel(Kind::Rate, request), deadline)
            .await;
        Some(response.ok()?.payload)
    }
}
