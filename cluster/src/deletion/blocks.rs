//! Durable deletion of blocks, so that no disk or memory folder restores them.
//!
//! The directory can lag behind a member's stores, and any member may be about to store a copy, so the request goes to every running one.
//! If they all confirm, nothing is committed. For the others, the deletion is logged. A member whose disk is loading, slow or failing
//! logs it for itself.

use std::time::Duration;

use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_protocol::metadata::StoreKind;
use ultrakv_cluster_protocol::metadata::{Command, MemberState, View};
use ultrakv_wire::NodeId;

use crate::block::Also;
use crate::handle::ClusterHandle;

/// How long a deletion waits for a commit that no durable store needs.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

fn is_running(view: &View, node: NodeId) -> bool {
    let state = view.members().get(node).map(|member| member.state);
    matches!(state, Some(MemberState::Up | MemberState::Draining))
}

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
        let consensus = &self.inner.local.consensus;
        let view = consensus.view();
        let mut others = view.deletion_readers();
        others.retain(|node| *node != self.node_id());
        let (running, mut absent): (Vec<NodeId>, Vec<NodeId>) =
            others.iter().partition(|node| is_running(&view, **node));
        let (with_files, without): (Vec<NodeId>, Vec<NodeId>) =
            running.iter().partition(|node| view.may_have_files(**node));
        let also = Also {
            required: &with_files,
            optional: &without,
        };
        let blocks = &self.inner.blocks;
        let (removed, silent) = blocks
            .remove_also_at(also, domain, addresses, deadline)
            .await?;
        absent.extend(without.iter().filter(|node| silent.contains(node)));
        let commands = Command::record_deletion(domain.tag, addresses, &absent, StoreKind::Any);
        if absent.iter().any(|node| view.may_have_files(*node)) {
            // Those files would bring the blocks back, so the deletion fails unless it is committed.
            let committed = consensus.propose(commands, deadline).await;
            committed.map_err(|_| RequestError::Stopped)?;
        } else if consensus.leader().is_some() {
            // A member that is only cut off still has its memory.
            let soon = deadline.min(self.clock().deadline(COMMIT_WAIT));
            let _no_majority = consensus.propose(commands, soon).await;
        }
        Ok(removed)
    }
}
