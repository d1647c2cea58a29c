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
    Grantor, GrantorTiming, Holder, REQUESTS_MAX, Round, StillHeld, TenureGrant, TenureRequest,
    WAITING_MAX,
};

/// The leader's response to a tenure request, sent after it has confirmed its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TenureResponse {
    /// `None` for an incarnation that the metadata does not list as alive.
    grant: Option<TenureGrant>,
    /// A node that has applied this index has everything that was committed when the request was sent.
    read_index: u64,
}
