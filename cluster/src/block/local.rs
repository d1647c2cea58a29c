//! Stores blocks on this node, and has the directory list those that readers could not find otherwise.

use std::sync::Arc;

use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{
    BlockPut, BlockWatcher as _, CacheHandle, Domain, PutError, RequestError, Stored,
};
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_protocol::directory::RecordLocation;
use ultrakv_wire::NodeId;

use super::deleted::{Arrival, COPY_LIFETIME, CopyGate, CopyTicket};
use super::environment::{BlockLayout, DirectorySource, RecordSink};
use super::feed::{BlockReports, HOST_SHARD};
use super::message::Code;
use super::router::BlockParts;
use super::serve::code_of;
use super::survey::PROBE_TIMEOUT;

/// What a write needs of the directory for its first block. Any block that other nodes list is listed too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listing {
    /// Readers find the block through an earlier one of its chain.
    Optional,
    Required,
    /// The write also waits until the record is committed.
    Committed,
}

/// How blocks are written to a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteTerms {
    pub(super) listing: Listing,
    /// Set if no client waits for the write, so that a deletion must win against it.
    pub(super) copy: Option<CopyTicket>,
    pub(super) deadline: Deadline,
}

impl WriteTerms {
    pub(super) const fn for_client(listing: Listing, deadline: Deadline) -> Self {
        Self {
            listing,
            copy: None,
            deadline,
        }
    }

    pub(super) fn for_copy(ticket: CopyTicket, deadline: Deadline) -> Self {
        Self {
            listing: Listing::Optional,
            copy: Some(ticket),
            deadline: deadline.min(ticket.deadline),
        }
    }
}

/// Writes blocks to this node.
#[derive(Clone)]
pub(super) struct LocalWriter {
    pub(super) me: NodeId,
    pub(super) cache: CacheHandle,
    pub(super) clock: Clock,
    reports: Arc<BlockReports>,
    directory: DirectorySource,
    sink: Arc<dyn RecordSink>,
    pub(super) layout: Arc<dyn BlockLayout>,
    pub(super) copies: Arc<CopyGate>,
}

impl LocalWriter {
    pub(super) fn new(parts: &BlockParts) -> Self {
        Self {
            me: parts.me,
            cache: parts.cache.clone(),
            clock: parts.clock.clone(),
            reports: Arc::clone(&parts.reports),
            directory: Arc::clone(&parts.directory),
            sink: Arc::clone(&parts.sink),
            layout: Arc::clone(&parts.layout),
            copies: Arc::clone(&parts.copies),
        }
    }

    /// Call this before reading the blocks that are to be copied.
    pub(super) fn begin_copy(&self) -> CopyTicket {
        CopyTicket {
            settled: self.layout.deletions_settled(),
            deadline: self.clock.deadline(COPY_LIFETIME),
        }
    }

    pub(super) async fn put(
        &self,
        domain: &Domain,
        put: BlockPut,
        terms: WriteTerms,
    ) -> Result<Code, RequestError> {
        let address = put.address;
        let store = self.cache.put(domain, put, terms.deadline);
        self.store(domain, address, store, terms).await
    }

    /// As [`Self::put`], for a block that `store` writes.
    pub(super) async fn store(
        &self,
        domain: &Domain,
        address: BlockAddress,
        store: impl Future<Output = Result<Stored, PutError>>,
        terms: WriteTerms,
    ) -> Result<Code, RequestError> {
        let WriteTerms {
            listing, deadline, ..
        } = terms;
        let admit = |ticket| {
            self.copies
                .admit(domain.tag, address.key, ticket, self.clock.now())
        };
        let arrival: Option<Arrival<'_>> = match terms.copy.map(admit) {
            Some(None) => return Ok(Code::Deleted),
            admitted => admitted.flatten(),
        };
        let is_listed = !self.layout.is_standalone()
            && (listing != Listing::Optional
                || !(self.directory)()
                    .holders(RecordLocation::of(&address))
                    .is_empty());
        let listed = is_listed.then_some(&address);
        let stored = self.listing(domain, listed, store, deadline).await;
        drop(arrival);
        if let Err(PutError::Request(error)) = stored {
            return Err(error);
        }
        let code = code_of(&stored);
        if listing == Listing::Committed && code.is_stored() {
            self.committed(&address, deadline).await?;
        }
        Ok(code)
    }

    /// Awaits `store`, and has the block at `address` listed if this node then holds it.
    pub(super) async fn listing<T>(
        &self,
        domain: &Domain,
        address: Option<&BlockAddress>,
        store: impl Future<Output = T>,
        deadline: Deadline,
    ) -> T {
        let listed = &self.reports.listed;
        // No other node looks for the blocks of a standalone one.
        let address = if self.layout.is_standalone() {
            None
        } else {
            address
        };
        let _mark = address.map(|address| listed.mark(&address.key));
        let stored = store.await;
        // A block that was here already did not appear again.
        if let Some(address) = address.filter(|address| !listed.contains(&address.key)) {
            if self.cache.are_resident(&[*address], deadline).await != Ok(vec![true]) {
                // Another tier gets the record when the block returns to it. A slow disk must not hold up the store.
                let soon = deadline.min(self.clock.deadline(PROBE_TIMEOUT));
                let _unlisted = self.cache.bring_to_host(domain, *address, soon).await;
            } else if let Ok(Some((block, _))) = self.cache.describe(address.key, deadline).await {
                self.reports
                    .listed(HOST_SHARD, &block.key, block.slot, block.codec);
            }
        }
        stored
    }

    /// Has a block listed if this node holds it.
    pub(super) async fn list(&self, domain: &Domain, address: &BlockAddress, deadline: Deadline) {
        self.listing(domain, Some(address), async {}, deadline)
            .await;
    }

    /// Waits until this node's directory lists a block at one of this node's shards, which means that its record is committed.
    async fn committed(
        &self,
        address: &BlockAddress,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let _waiter = self.reports.expedite();
        let mut applied = self.sink.applied();
        let listed = applied.wait_for(|_| {
            let holders = (self.directory)().holders(RecordLocation::of(address));
            let mut here = holders.iter().filter(|holder| holder.node() == self.me);
            here.any(|holder| self.reports.is_present(holder.incarnation.boot))
        });
        match tokio::time::timeout(self.clock.remaining(deadline), listed).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(RequestError::Deadline),
        }
    }
}
