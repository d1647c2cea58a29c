//! Queue permits: a shared pool, and a reserve for each service.
//!
//! Half of the queue positions are reserved for the services, divided by weight. The other half, and the permits for running
//! generations, are first come, first served. A flood from one service can thus fill the shared pool and its own reserve, but
//! other services are still admitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// All queue permits of the node: a shared pool, and a reserve for each service.
#[derive(Debug)]
pub(super) struct QueuePermits {
    seats_max: usize,
    common: Arc<Semaphore>,
    own: BTreeMap<String, Arc<Semaphore>>,
}

impl QueuePermits {
    /// So many generate and so many wait, of services with these weights.
    pub(super) fn new(slots_max: usize, queue_max: usize, weights: &BTreeMap<String, u32>) -> Self {
        let seats_max = slots_max
            .saturating_add(queue_max)
            .min(Semaphore::MAX_PERMITS);
        let whole: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
        let divided = u64::try_from(queue_max / 2).unwrap_or(u64::MAX);
        let part = |weight: u32| {
            let part = divided.saturating_mul(u64::from(weight)) / whole.max(1);
            usize::try_from(part).unwrap_or(usize::MAX)
        };
        let own = weights.iter().map(|(name, weight)| (name, part(*weight)));
        let own: BTreeMap<&String, usize> = own.collect();
        let common = seats_max.saturating_sub(own.values().sum());
        let own = own.into_iter();
        Self {
            seats_max,
            common: Arc::new(Semaphore::new(common)),
            own: own
                .map(|(name, part)| (name.clone(), Arc::new(Semaphore::new(part))))
                .collect(),
        }
    }

    /// A seat for one request of a service, if there is one that it may take.
    pub(super) fn take(&self, service: &str) -> Option<OwnedSemaphorePermit> {
        let take = |seats: &Arc<Semaphore>| Arc::clone(seats).try_acquire_owned().ok();
        take(&self.common).or_else(|| self.own.get(service).and_then(take))
    }

    /// Seats taken now.
    pub(super) fn taken(&self) -> usize {
        let own: usize = self.own.values().map(|own| own.available_permits()).sum();
        let free = self.common.available_permits().saturating_add(own);
        self.seats_max.saturating_sub(free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_takes_what_is_common_and_its_own_and_nothing_else() {
        let weights = [("flood", 100), ("calm", 300), ("quiet", 100)];
        let weights = weights.map(|(name, weight)| (name.to_owned(), weight));
        let seats = QueuePermits::new(4, 100, &BTreeMap::from(weights));
        let fill = |service: &str| -> Vec<OwnedSemaphorePermit> {
            std::iter::from_fn(|| seats.take(service)).collect()
        };
        let flood = fill("flood");
        assert_eq!(flood.len(), 4 + 50 + 10);
        let calm = fill("calm");
        assert_eq!(calm.len(), 30);
        assert_eq!(fill("unknown").len(), 0);
        assert_eq!(fill("quiet").len(), 10, "each gives back what it took");
        assert_eq!(seats.taken(), 94);
        drop((flood, calm));
        assert_eq!(seats.taken(), 0);
    }
}
