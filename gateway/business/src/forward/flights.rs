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

/// Who asks, and what.
type Key = (EffectiveDomain, [u8; 32]);

/// The result of a coalesced upstream call.
#[derive(Debug, Clone)]
pub(super) enum FlightResult {
    /// An answer for everybody, and how old it is.
    Kept(Arc<CachedResponse>, Duration),
    /// An answer for the caller alone: each has to call for itself.
    Own,
    /// Nothing.
    Failed(OutboundError),
}

type ResultSender = watch::Sender<Option<FlightResult>>;

/// The calls in the air. Cheap to clone; clones share.
#[derive(Debug, Clone, Default)]
pub(super) struct Flights {
    table: Arc<Mutex<BTreeMap<Key, watch::Receiver<Option<FlightResult>>>>>,
}

/// What joining gave.
#[derive(Debug)]
pub(super) enum Joined {
    /// The call is yours to make.
    Lead(Lead),
    /// Somebody makes it.
    Follow(Follower),
}

/// The right, and the duty, to call.
#[derive(Debug)]
pub(super) struct Lead {
    flights: Flights,
    key: Key,
    told: ResultSender,
}

/// Somebody who waits for another's call.
#[derive(Debug)]
pub(super) struct Follower(watch::Receiver<Option<FlightResult>>);

impl Flights {
    pub(super) fn join(&self, key: Key) -> Joined {
        let mut table = self.table.lock();
        if let Some(flight) = table.get(&key) {
            return Joined::Follow(Follower(flight.clone()));
        }
        let (told, landed) = watch::channel(None);
        table.insert(key, landed);
        Joined::Lead(Lead {
            flights: self.clone(),
            key,
            told,
        })
    }
}

impl Lead {
    /// Tells everybody who waits. Whoever asks from now on starts a new call.
    pub(super) fn land(&self, landed: FlightResult) {
        self.flights.table.lock().remove(&self.key);
        self.told.send_replace(Some(landed));
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        if self.told.borrow().is_none() {
            self.flights.table.lock().remove(&self.key);
        }
    }
}

impl Follower {
    /// What the call brought; `None` when its caller went away before.
    pub(super) async fn landed(mut self) -> Option<FlightResult> {
        let landed = self.0.wait_for(Option::is_some).await.ok()?;
        landed.clone()
    }
}
