//! Request coalescing (single flight): of several identical concurrent calls, one goes upstream and the others wait for its
//! result.
//!
//! The caller that makes the call holds the [`Lead`]. If it is dropped without a result, because its client disconnected, the
//! followers are woken and one of them makes the call. The table's size is bounded by the listeners' request limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_cache::EffectiveDomain;
use ultrakv_gateway_core::outbound::OutboundError;

use super::stored::CachedResponse;

/// Identifies identical upstream calls: the caller's domain and the digest of the request.
type Key = (EffectiveDomain, [u8; 32]);

/// The result of a coalesced upstream call.
#[derive(Debug, Clone)]
pub(super) enum FlightResult {
    /// A response that all callers waiting for the same upstream call can share, and its age.
    Shared(Arc<CachedResponse>, Duration),
    /// A response only for the caller that made the upstream call; each waiting caller must make its own call.
    Private,
    /// The upstream call failed.
    Failed(OutboundError),
}

type ResultSender = watch::Sender<Option<FlightResult>>;

/// The table of upstream calls in progress, which identical requests join. Cheap to clone; clones share state.
#[derive(Debug, Clone, Default)]
pub(super) struct Flights {
    table: Arc<Mutex<BTreeMap<Key, watch::Receiver<Option<FlightResult>>>>>,
}

/// A caller's role in a coalesced upstream call: making the call, or waiting for it.
#[derive(Debug)]
pub(super) enum Joined {
    /// The caller must make the upstream call.
    Lead(Lead),
    /// Another caller is already making the same upstream call.
    Follow(Follower),
}

/// The handle of the caller that makes a coalesced upstream call.
#[derive(Debug)]
pub(super) struct Lead {
    flights: Flights,
    key: Key,
    sender: ResultSender,
}

/// The handle of a caller that waits for another caller's identical upstream call.
#[derive(Debug)]
pub(super) struct Follower(watch::Receiver<Option<FlightResult>>);

impl Flights {
    pub(super) fn join(&self, key: Key) -> Joined {
        let mut table = self.table.lock();
        if let Some(flight) = table.get(&key) {
            return Joined::Follow(Follower(flight.clone()));
        }
        let (sender, receiver) = watch::channel(None);
        table.insert(key, receiver);
        Joined::Lead(Lead {
            flights: self.clone(),
            key,
            sender,
        })
    }
}

impl Lead {
    /// Sends the upstream call's result to all waiting callers. Later requests start a new call.
    pub(super) fn finish(&self, result: FlightResult) {
        self.flights.table.lock().remove(&self.key);
        self.sender.send_replace(Some(result));
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        if self.sender.borrow().is_none() {
            self.flights.table.lock().remove(&self.key);
        }
    }
}

impl Follower {
    /// Waits for the upstream call's result; `None` if the caller that made the call was dropped first.
    pub(super) async fn result(mut self) -> Option<FlightResult> {
        let result = self.0.wait_for(Option::is_some).await.ok()?;
        result.clone()
    }
}
