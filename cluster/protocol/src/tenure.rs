//! Tenures: time-limited leases that let a node serve as a slot owner without contacting other nodes.
//!
//! A node requests a tenure from the Raft leader and counts it from the moment it *sent* the request. The leader responds only
//! after a majority of voters has confirmed its leadership *after* the request arrived. There are two pure state machines:
//! [`Grantor`] on the leader and [`Holder`] on every node.
//!
//! # Units
//! Times are microseconds of each machine's own CLOCK_BOOTTIME, which keeps running while the machine is suspended.
//!
//! # Why a tenure never outlives its leader's term
//! Let a round begin at *t0* (leader's clock), let the longest election timeout be *T*, and let the tenure be D = 0.9 T.
//!
//! 1. A round is confirmed by a heartbeat that a majority of voters answered after *t0*. A voter that has heard from its leader
//!    refuses every vote for the next *T*, even if it restarts meanwhile. The leader itself receives no heartbeat, but votes
//!    for no other before *t0* + *T*. Any other majority shares a voter with this one, so no other leader is elected before *t0* + *T*.
//!    Leadership is never transferred, as that would end these promises early.
//! 2. A holder's request was sent before it arrived, and it arrived before *t0*. Its tenure ends at *sent* + D on its own clock,
//!    which is before *t0* + *T* even if that clock is a tenth slower than the voters' clocks. That is the reason for the factor
//!    0.9. For the same reason, the granting leader treats the tenure as expired at *t0* + *T* on its own clock, not at *t0* + D.
//! 3. So by the time a new leader exists, all tenures from earlier leaders have expired. The new leader waits another *T* before
//!    it declares a node down to which it has granted nothing, so that the node can find it. For its own grants, it waits until
//!    its clock has passed *t0* + *T*. The only voter leads again at once after a restart, and does not remember its grants; the
//!    same wait covers that case.
//!
//! # Why a node holds no tenure when it is declared down
//! - The proposing leader first bars the node ([`Grantor::declare_down`]): none of its requests is granted until the proposal is
//!   decided and applied, not even in a round in progress. The proposal is a compare-and-set on the last change of the node's
//!   state, so an old proposal cannot mark the node down once it is up again.
//! - A later leader may inherit the proposal in its log. Its first round is confirmed only when its whole log is committed *and
//!   applied*, and it grants only to nodes that are alive in that state. openraft's `ensure_linearizable` waits for that.
//!
//! # Why a returning node never serves slots that it lost while it was down
//! Its slots may have moved to other nodes without its knowledge, and with a tenure it would act as their owner. A request
//! therefore states up to which log index the node's replicas have been updated, and is granted only if that includes the last
//! change of the node's own membership. While a node is up, only the node itself gives its slots away. An update reaches a
//! replica at its shard's next step, and a step in progress does not serve a slot for which the node already has newer state.

mod grantor;
mod holder;

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use ultrakv_wire::Incarnation;

pub use grantor::{Grantor, GrantorTiming, Round, StillHeld, WAITING_MAX};
pub use holder::{Holder, REQUESTS_MAX};

/// A node's request for a tenure. May be lost, duplicated and reordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenureRequest {
    /// The requesting node's incarnation.
    pub holder: Incarnation,
    /// The number that the requesting node gave this tenure request.
    pub number: u64,
    /// The log index up to which the node's replicas have been updated. They must know that the node came up before they serve.
    pub applied_index: u64,
}

/// The leader's grant of a tenure. May be lost, duplicated and reordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenureGrant {
    /// The incarnation that may serve.
    pub holder: Incarnation,
    /// The number of the tenure request that is granted.
    pub number: u64,
    /// The tenure's length from when the request was sent, in microseconds.
    pub tenure_us: u64,
}
