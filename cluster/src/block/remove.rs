//! Removes blocks from this node's memory and disks.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;
use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::BlockAddress;

use super::local::LocalWriter;
use super::serve::find_here;

/// How long a deletion waits for a member's disk before it is logged instead.
const DISK_WAIT: Duration = Duration::from_secs(2);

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
    let defer = || layout.defer_deletion_in(domain.tag, addresses, deadline);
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
