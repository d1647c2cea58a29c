//! Tenures in a running node: [`Tenures`] drives the [`Grantor`] and the [`Holder`] over Raft, and publishes the node's tenure
//! in a [`TenureCell`]. [`ultrakv_cluster_protocol::tenure`] explains why this is safe.

mod cell;
mod leader;
mod service;

#[cfg(test)]
mod tests;

pub use cell::TenureCell;
use serde::{Deserialize, Serialize};
pub use service::{TenurePlan, Tenures};
pub use ultrakv_cluster_protocol::tenure::{
    ASKS_MAX, Grantor, GrantorTiming, Holder, Round, StillHeld, TenureAsk, TenureGrant, WAITING_MAX,
};

/// What the leader tells whoever asks once it has confirmed that it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TenureAnswer {
    /// None for a life that the state does not know as alive.
    grant: Option<TenureGrant>,
    /// Whoever has applied this much has everything that was agreed on when the question was sent.
    read_index: u64,
}
