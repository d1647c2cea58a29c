//! Durable deletion of blocks, so that no disk restores them.
//!
//! The directory can lag behind a member's disk, so with a disk tier the request goes to every member. For those that are down, the
//! deletion is committed to the metadata, and they apply it when they return.

use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_protocol::metadata::{Command, MemberState};
use ultrakv_wire::NodeId;

use crate::handle::ClusterHandle;

/// The most deleted blocks per metadata command, which must fit in one log entry together with the ids of 1 024 members.
const COMMAND_BLOCKS_MAX: usize = 128;

impl ClusterHandle {
    /// Deletes blocks on all nodes, and returns how many existed on the members that are up.
    ///
    /// # Errors
    /// If no response arrived.
    pub async fn remove(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        let consensus = &self.inner.reconciler.consensus;
        let (mut up, mut down): (Vec<NodeId>, Vec<NodeId>) = Default::default();
        if self
            .inner
            .plan
            .member
            .as_ref()
            .is_some_and(|member| member.is_persistent)
        {
            let view = consensus.view();
            for (node, member) in view
                .members()
                .present()
                .filter(|(node, _)| *node != self.node_id())
            {
                match member.state {
                    MemberState::Up | MemberState::Draining => up.push(node),
                    MemberState::Joining | MemberState::Down | MemberState::Left => down.push(node),
                }
            }
        }
        let removed = self
            .inner
            .blocks
            .remove_also_at(&up, domain, addresses, deadline)
            .await?;
        let missed = addresses
            .chunks(COMMAND_BLOCKS_MAX)
            .filter(|_| !down.is_empty());
        let missed = missed.map(|blocks| Command::DeletionsMissed {
            nodes: down.clone(),
            blocks: blocks.iter().map(Into::into).collect(),
        });
        // Until every member is upgraded the command is refused, and the deletion is as durable as it was before.
        let committed = consensus.propose(missed.collect(), deadline).await;
        committed
            .map(|_| removed)
            .map_err(|_| RequestError::Stopped)
    }
}
