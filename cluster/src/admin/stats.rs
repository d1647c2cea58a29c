//! The exchange of statistics with the other members, and the round trips to them.

use std::sync::Weak;

use bytes::Bytes;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_transport::mesh::{ReportError, StatsReporter};
use ultrakv_wire::NodeId;

use super::Admin;
use crate::admin::monitor;

impl Admin {
    /// If the round trip to a peer is too long for Raft: a description, and the settings that would suit it.
    #[must_use]
    pub fn slow_round_trip(&self) -> Option<(String, String)> {
        let quic = &self.local.transports.as_ref()?.quic;
        monitor::slow_round_trip(quic, &self.plan.member.as_ref()?.timing)
    }

    /// Serves other members' requests for statistics for as long as `reporter` lives.
    pub fn serve_stats(&self, reporter: Weak<StatsReporter>) {
        if let Some(mesh) = &self.mesh {
            mesh.serve_stats(reporter);
        }
    }

    /// The statistics of another member; empty if it has none at the moment.
    ///
    /// # Errors
    /// If the member is not connected, is too old to report statistics, or does not respond in time.
    pub async fn stats_of(&self, node: NodeId, deadline: Deadline) -> Result<Bytes, ReportError> {
        let mesh = self.mesh.as_ref();
        mesh.ok_or(ReportError::Absent)?.stats(node, deadline).await
    }
}
