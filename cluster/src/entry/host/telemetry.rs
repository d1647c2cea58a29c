//! The metrics of a shard's replicas.

use metrics::{Gauge, gauge};
use ultrakv_cluster_protocol::replica::ProposalReason;

/// Counter: slot changes that replicas proposed to Raft, counted again when proposed again after no result. Labels: `why` (the reason for
/// the change).
pub(super) const PROPOSALS: &str = "ultrakv_slot_proposals_total";
/// Gauge: replicas created since the shard started. Labels: `shard`.
const REPLICAS: &str = "ultrakv_slot_replicas";
/// Gauge: slots that are being copied into the shard. Labels: `shard`.
const JOINING: &str = "ultrakv_slots_joining";

/// Returns the metric label for a proposal's reason.
pub(super) const fn label(why: ProposalReason) -> &'static str {
    match why {
        ProposalReason::Remove(_) => "remove",
        ProposalReason::Dismiss(_) => "dismiss",
        ProposalReason::Add(_) => "add",
        ProposalReason::HandOver(_) => "hand_over",
        ProposalReason::Renew => "renew",
    }
}

/// One shard's replica gauges.
pub(super) struct ReplicaMetrics {
    replicas: Gauge,
    joining: Gauge,
}

impl ReplicaMetrics {
    pub(super) fn new(shard: usize) -> Self {
        let shard = shard.to_string();
        Self {
            replicas: gauge!(REPLICAS, "shard" => shard.clone()),
            joining: gauge!(JOINING, "shard" => shard),
        }
    }

    pub(super) fn publish(&self, replicas: usize, joining: usize) {
        let to_f64 = |count: usize| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
        self.replicas.set(to_f64(replicas));
        self.joining.set(to_f64(joining));
    }
}
