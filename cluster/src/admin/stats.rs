//! Statistics across the cluster: this node's block traffic, and the exchange of statistics with the other members.

use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_transport::mesh::{ReportError, StatsReporter};
use ultrakv_wire::NodeId;

use super::lookups::LookupCounters;
use crate::handle::ClusterHandle;
use crate::start::monitor;

/// The blocks that this node's clients read and wrote since it started. Unlike the shards' counters, these count a block once,
/// whichever tier or node holds it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BlockTraffic {
    /// The number of clients' block reads that found their block.
    pub found: u64,
    /// The number of clients' block reads that did not find their block.
    pub not_found: u64,
    /// Writes of blocks that were not cached.
    pub written: u64,
}

#[derive(Debug, Default)]
pub(crate) struct TrafficCounters {
    found: AtomicU64,
    not_found: AtomicU64,
    written: AtomicU64,
    pub(super) lookups: LookupCounters,
}

impl ClusterHandle {
    /// Counts a client's read of `requested` blocks. The handle's own read methods call this.
    pub fn count_reads(&self, requested: usize, found: usize) {
        let traffic = &self.inner.traffic;
        for (counter, count) in [
            (&traffic.found, found),
            (&traffic.not_found, requested.saturating_sub(found)),
        ] {
            if let Ok(count @ 1..) = u64::try_from(count) {
                counter.fetch_add(count, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn count_write(&self) {
        self.inner.traffic.written.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the block reads and writes of this node's clients.
    #[must_use]
    pub fn block_traffic(&self) -> BlockTraffic {
        let traffic = &self.inner.traffic;
        BlockTraffic {
            found: traffic.found.load(Ordering::Relaxed),
            not_found: traffic.not_found.load(Ordering::Relaxed),
            written: traffic.written.load(Ordering::Relaxed),
        }
    }

    /// If the round trip to a peer is too long for Raft: a description, and the settings that would suit it.
    #[must_use]
    pub fn slow_round_trip(&self) -> Option<(String, String)> {
        let quic = &self.inner.reconciler.transports.as_ref()?.quic;
        monitor::slow_round_trip(quic, &self.inner.plan.member.as_ref()?.timing)
    }

    /// Serves other members' requests for statistics for as long as `reporter` lives.
    pub fn serve_stats(&self, reporter: Weak<StatsReporter>) {
        if let Some(mesh) = &self.inner.reconciler.mesh {
            mesh.serve_stats(reporter);
        }
    }

    /// The statistics of another member; empty if it has none at the moment.
    ///
    /// # Errors
    /// If the member is not connected, is too old to report statistics, or does not respond in time.
    pub async fn stats_of(&self, node: NodeId, deadline: Deadline) -> Result<Bytes, ReportError> {
        let mesh = self.inner.reconciler.mesh.as_ref();
        mesh.ok_or(ReportError::Absent)?.stats(node, deadline).await
    }
}
