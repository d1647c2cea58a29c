//! The state of this node's RDMA links, and a test of them.

use async_recursion::async_recursion as boxed;
use ultrakv_cluster_transport::RdmaReport;

use super::Admin;

/// The most peers whose links one check tests.
const PEERS_MAX: usize = 16;

impl Admin {
    /// The RDMA devices, and the last outcome on each link; `None` unless this is a member with `cluster.rdma`.
    #[must_use]
    pub fn rdma(&self) -> Option<RdmaReport> {
        let transports = self.local.transports.as_ref()?;
        transports.bulk.rdma_report()
    }

    /// As [`Self::rdma`], after testing the links to some other members, and measuring those to one of them.
    #[boxed]
    pub async fn check_rdma(&self) -> Option<RdmaReport> {
        let transports = self.local.transports.as_ref()?;
        let mut peers = self.local.other_members();
        peers.truncate(PEERS_MAX);
        transports.bulk.check_rdma(&peers).await
    }
}
