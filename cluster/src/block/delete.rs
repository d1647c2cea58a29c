//! Durable deletion of blocks, so that no disk or memory folder restores them.
//!
//! The directory can lag behind a member's disk, so with a disk tier the request goes to every member. For those that are down, the
//! deletion is committed to the metadata, and they apply it when they return. A member whose disk is loading, slow or failing commits it
//! for itself in the same way.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use ultrakv_actors::{CacheHandle, Deadline, Domain, RequestError};
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_cluster_protocol::metadata::{
    Command, DELETIONS_MAX, MemberState, MissedDeletions, Outcome,
};
use ultrakv_cluster_raft::Consensus;
use ultrakv_wire::NodeId;

use super::environment::BlockLayout;
use super::serve::find_here;
use crate::handle::ClusterHandle;

/// How long a deletion waits for a member's disk before it is committed to the metadata instead.
const DISK_WAIT: Duration = Duration::from_secs(2);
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
        let view = consensus.view();
        // Full members have the same settings, but those say nothing about the other role.
        let has_both_roles = view.members().blocks_only().next().is_some();
        if has_both_roles
            || self
                .inner
                .plan
                .member
                .as_ref()
                .is_some_and(|member| member.is_persistent)
        {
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
        // Until every member is upgraded the command is refused, and the deletion is as durable as it was before.
        let committed = consensus
            .propose(missed_by(&down, addresses), deadline)
            .await;
        committed
            .map(|_| removed)
            .map_err(|_| RequestError::Stopped)
    }
}

fn missed_by(nodes: &[NodeId], addresses: &[BlockAddress]) -> Vec<Command> {
    let parts = addresses
        .chunks(COMMAND_BLOCKS_MAX)
        .filter(|_| !nodes.is_empty());
    let commands = parts.map(|blocks| Command::DeletionsMissed {
        nodes: nodes.to_vec(),
        blocks: blocks.iter().map(Into::into).collect(),
    });
    commands.collect()
}

/// Commits a deletion as missed by this member, and returns whether it did. It leaves half of the cluster's record free, because an
/// overflow empties a disk tier.
pub(crate) async fn defer(
    consensus: &Consensus,
    addresses: &[BlockAddress],
    deadline: Deadline,
) -> bool {
    let view = consensus.view();
    let count_of = |node| {
        view.missed_deletions(node)
            .map_or(Some(0), MissedDeletions::count)
    };
    let listed: usize = view
        .members()
        .present()
        .filter_map(|(node, _)| count_of(node))
        .sum();
    if count_of(consensus.node()).is_none() || listed + addresses.len() > DELETIONS_MAX / 2 {
        return false;
    }
    let outcomes = consensus
        .propose(missed_by(&[consensus.node()], addresses), deadline)
        .await;
    outcomes.is_ok_and(|outcomes| outcomes.iter().all(Outcome::is_applied))
}

/// Removes a domain's blocks from this node, and returns which of them it had.
pub(super) async fn remove_here(
    cache: &CacheHandle,
    layout: &dyn BlockLayout,
    domain: &Domain,
    addresses: &[BlockAddress],
    deadline: Deadline,
) -> Result<Vec<bool>, RequestError> {
    cache.memory_restored(deadline).await?;
    let Some(disk) = cache.disk() else {
        let (found, owned) = find_here(cache, domain, addresses, deadline).await?;
        cache.remove(domain, &owned, deadline).await?;
        return Ok(found);
    };
    let is_deferred = wait_or_defer(disk.loaded(deadline), layout, addresses, deadline).await?;
    let (found, _) = find_here(cache, domain, addresses, deadline).await?;
    // A block that is not found may be on a disk that is out of use, or remain from an attempt that failed. Its key is secret, so its
    // domain need not be checked.
    let keys: Vec<BlockKey> = addresses.iter().map(|address| address.key).collect();
    cache.forget(keys.clone(), deadline).await?;
    if !is_deferred {
        wait_or_defer(disk.erase(keys, deadline), layout, addresses, deadline).await?;
    }
    Ok(found)
}

/// Waits for the disk's part in a deletion, and returns whether the cluster recorded the deletion instead.
async fn wait_or_defer(
    step: impl Future<Output = Result<(), RequestError>>,
    layout: &dyn BlockLayout,
    addresses: &[BlockAddress],
    deadline: Deadline,
) -> Result<bool, RequestError> {
    let mut step = pin!(step.map(|outcome| outcome.map(|()| false)));
    let patience = if layout.is_sick() {
        Duration::ZERO
    } else {
        DISK_WAIT
    };
    let early = tokio::time::timeout(patience, &mut step).await;
    if !matches!(early, Ok(Ok(_))) && layout.defer_deletion(addresses, deadline).await {
        return Ok(true);
    }
    match early {
        Ok(outcome) => outcome,
        Err(_) => step.await,
    }
}
