//! Deletes blocks so that no disk or memory folder restores them.
//!
//! The directory can lag behind a member's stores, and any member may be about to store a copy, so the request goes to every running one.
//! If they all confirm, nothing is committed. For the others, the deletion is logged. A member whose disk is loading, slow or failing
//! logs it for itself.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;
use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_protocol::metadata::StoreKind;

use super::act::Also;
use super::local::LocalWriter;
use super::message::{BlockAction, Code};
use super::router::Blocks;
use super::serve::find_here;

/// How long a deletion waits for a commit that no durable store needs.
const COMMIT_WAIT: Duration = Duration::from_secs(1);
/// How long a deletion waits for a member's disk before it is logged instead.
const DISK_WAIT: Duration = Duration::from_secs(2);

impl Blocks {
    /// Deletes blocks on all nodes, and returns how many existed on the members that are up.
    ///
    /// # Errors
    /// If a member with files neither confirmed the deletion nor has it in the log. Some blocks may have been removed.
    pub async fn remove(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        let router = &self.inner;
        let layout = &router.parts.layout;
        let others = layout.other_stores();
        let also = Also {
            required: &others.with_files,
            optional: &others.without_files,
        };
        let removed = router.act(domain, BlockAction::Remove, addresses, also, deadline);
        let (codes, silent) = removed.await?;
        let mut absent = others.stopped;
        absent.extend(others.without_files.iter().filter(|it| silent.contains(it)));
        let log =
            |until| layout.log_deletion(domain.tag, addresses, &absent, StoreKind::Any, until);
        if others.stopped_have_files {
            // Those files would bring the blocks back, so the deletion fails unless it is committed.
            if !log(deadline).await {
                return Err(RequestError::Stopped);
            }
        } else if !absent.is_empty() && layout.has_leader() {
            // A member that is only cut off still has its memory.
            let soon = deadline.min(router.parts.clock.deadline(COMMIT_WAIT));
            let _no_majority = log(soon).await;
        }
        Ok(codes.iter().filter(|code| **code == Code::Done).count())
    }
}

/// Removes a domain's blocks from this node, and returns which of them it had.
pub(super) async fn remove_here(
    local: &LocalWriter,
    domain: &Domain,
    addresses: &[BlockAddress],
    deadline: Deadline,
) -> Result<Vec<bool>, RequestError> {
    let LocalWriter {
        cache,
        layout,
        clock,
        ..
    } = local;
    let keys = || Vec::from_iter(addresses.iter().map(|address| address.key));
    if !layout.is_standalone() {
        let keys = keys();
        let closed = local.copies.close_to_keys(domain.tag, &keys, clock.now());
        let closed = timeout(clock.remaining(deadline), closed).await;
        closed.map_err(|_| RequestError::Deadline)?;
    }
    cache.memory_restored(deadline).await?;
    let Some(disk) = cache.disk() else {
        let (found, owned) = find_here(cache, domain, addresses, deadline).await?;
        cache.remove(domain, &owned, deadline).await?;
        return Ok(found);
    };
    // A block that is not found may be on a disk that is out of use, or remain from an attempt that failed. Its key is secret, so its
    // domain need not be checked.
    let forget = || async {
        let (found, _) = find_here(cache, domain, addresses, deadline).await?;
        cache.forget_in(Some(domain.tag), keys(), deadline).await?;
        Ok::<_, RequestError>(found)
    };
    // Only after the blocks are forgotten: the member may confirm the record at once.
    let me = [local.me];
    let defer = || layout.log_deletion(domain.tag, addresses, &me, StoreKind::DiskFiles, deadline);
    let disk_wait = if layout.is_sick() {
        Duration::ZERO
    } else {
        DISK_WAIT
    };

    let is_loaded = timeout(disk_wait, disk.loaded(deadline)).await == Ok(Ok(()));
    let mut found = forget().await?;
    if !is_loaded {
        if defer().await {
            return Ok(found);
        }
        disk.loaded(deadline).await?;
        for (found, is_on_disk) in found.iter_mut().zip(forget().await?) {
            *found |= is_on_disk;
        }
    }
    let mut erase = pin!(disk.erase_in(Some(domain.tag), keys(), deadline));
    let first_result = timeout(disk_wait, &mut erase).await.ok();
    if first_result == Some(Ok(())) {
        return Ok(found);
    }
    if defer().await {
        return Ok(found);
    }
    // The deletion could not be logged, so the disk must finish it.
    match first_result {
        Some(failure) => failure?,
        None => erase.await?,
    }
    Ok(found)
}
