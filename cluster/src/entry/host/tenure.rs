//! Whether a replica may serve at this moment: by its node's tenure, and by what its node knows of the slot. It must never know what is
//! served.

use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::Tenure;

use super::Tenured;
use super::slot_states::Words;

/// The node's tenure, as a replica asks for it in the middle of a shard's turn.
///
/// A node that was down may have lost the slot. It gets another tenure as soon as it knows that, which may be before a turn is over that
/// began earlier: the replica has not heard of it yet, and what it holds is no longer the slot's.
pub(super) struct Held<'a> {
    pub(super) tenure: &'a dyn Tenured,
    pub(super) words: &'a Words,
    pub(super) slot: u16,
    /// The newest epoch of the slot that the replica has heard of.
    pub(super) heard: Epoch,
}

impl Tenure for Held<'_> {
    fn is_held(&mut self) -> bool {
        // In this order: what a tenure rests on is known here before it is granted.
        self.tenure.is_held() && !self.words.is_newer(self.slot, self.heard)
    }
}
