//! The members' addresses and names, for responses that say where blocks are.

use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::BlockKey;
use ultrakv_wire::NodeId;

use super::ClusterHandle;
use crate::block::{ChainPart, Endpoint};

impl ClusterHandle {
    /// How clients reach a member.
    #[must_use]
    pub fn endpoint(&self, id: NodeId) -> Endpoint {
        let view = self.inner.local.consensus.view();
        let member = view.members().get(id);
        let address = member.map(|member| member.addresses.door.clone());
        Endpoint {
            id,
            address: address.unwrap_or_default(),
        }
    }

    /// This node, then the other members that are alive.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let view = self.inner.local.consensus.view();
        let me = self.node_id();
        let members = view.members().iter();
        let others = members.filter(|(id, member)| *id != me && member.state.is_alive());
        let ids = std::iter::once(me).chain(others.map(|(id, _)| id));
        ids.map(|id| self.endpoint(id)).collect()
    }

    /// Returns the nodes that hold a local block or its local ancestors, this node first. Meant for operators: it probes every node
    /// that lists one of them.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn chain_parts(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Vec<ChainPart>, RequestError> {
        let name_of = |node| {
            let view = self.inner.local.consensus.view();
            let member = view.members().get(node);
            member.map(|member| member.name.clone()).unwrap_or_default()
        };
        self.inner.blocks.chain_parts(key, name_of, deadline).await
    }
}
