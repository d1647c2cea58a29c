//! Decides whether a replica may serve right now, from the node's tenure and the node's latest state of the slot.

use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::Tenure;

use super::TenureCheck;
use super::slot_states::SlotStates;

/// The node's tenure, as one slot's replica checks it during a shard step.
///
/// A node that was down may have lost the slot. It gets a new tenure as soon as it learns that, possibly during a step that began
/// earlier. The replica has then not seen the change yet, and its entries are stale.
pub(super) struct SlotTenure<'a> {
    pub(super) tenure: &'a dyn TenureCheck,
    pub(super) slot_states: &'a SlotStates,
    pub(super) slot: u16,
    /// The newest epoch of the slot that the replica knows.
    pub(super) known_epoch: Epoch,
}

impl Tenure for SlotTenure<'_> {
    fn is_held(&mut self) -> bool {
        // The order matters: this node learns the slot states that a tenure depends on before the tenure is granted.
        self.tenure.is_held() && self.slot_states.epoch(self.slot) <= self.known_epoch
    }

    fn slack_ms(&self) -> u64 {
        self.tenure.slack_ms()
    }
}
