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

/// The caller's domain and the digest of the request.
type Key = (EffectiveDomain, [u8; 32]);

/// The result of a coalesced upstream call.
#[derive(Debug, Clone)]
pub(super) enum FlightResult {
    /// A response that all followers can share, and its age.
    Shared(Arc<CachedResponse>, Duration),
    /// A response for the leader only; each follower must make its own call.
    Private,
    /// The call failed.
    Failed(OutboundError),
}

type ResultSender = watch::Sender<Option<FlightResult>>;

/// The table of calls in progress. Cheap to clone; clones share state.
#[derive(Debug, Clone, Default)]
pub(super) struct Flights {
    table: Arc<Mutex<BTreeMap<Key, watch::Receiver<Option<FlightResult>>>>>,
}

/// The caller's role after joining.
#[derive(Debug)]
pub(super) enum Joined {
    /// The caller must make the call.
    Lead(Lead),
    /// Another caller is making it.
    Follow(Follower),
}

/// The handle of the caller that makes the call.
#[derive(Debug)]
pub(super) struct Lead {
    flights: Flights,
    key: Key,
    sender: ResultSender,
}

/// The handle of a caller that waits for another's call.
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
    /// Sends the result to all followers. Later requests start a new call.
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
    /// Waits for the call's result; `None` if its leader was dropped first.
    pub(super) async fn result(mut self) -> Option<FlightResult> {
        let result = self.0.wait_for(Option::is_some).await.ok()?;
        result.clone()
    }
}
