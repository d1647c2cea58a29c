//! Queue permits: a shared pool, and a reserve for each service.
//!
//! Half of the queue positions are reserved for the services, divided by weight. The other half, and the permits for running
//! generations, are first come, first served. A flood from one service can thus fill the shared pool and its own reserve, but
//! other services are still admitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_base::{to_u64, to_usize};

/// All queue permits of the node: a shared pool, and a reserve for each service.
#[derive(Debug)]
pub(super) struct QueuePermits {
    permits_max: Mutex<usize>,
    queue_max: usize,
    common: Arc<Semaphore>,
    reserved: BTreeMap<String, Arc<Semaphore>>,
}

impl QueuePermits {
    /// Creates permits for `slots_max` running and `queue_max` waiting requests, with reserves divided by `weights`.
    pub(super) fn new(slots_max: usize, queue_max: usize, weights: &BTreeMap<String, u32>) -> Self {
        let permits_max = slots_max
            .saturating_add(queue_max)
            .min(Semaphore::MAX_PERMITS);
        let total_weight: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
        let divided = to_u64(queue_max / 2);
        let part = |weight: u32| {
            let part = divided.saturating_mul(u64::from(weight)) / total_weight.max(1);
            to_usize(part)
        };
        let reserved = weights.iter().map(|(name, weight)| (name, part(*weight)));
        let reserved: BTreeMap<&String, usize> = reserved.collect();
        let common = permits_max.saturating_sub(reserved.values().sum());
        let reserved = reserved.into_iter();
        Self {
            permits_max: Mutex::new(permits_max),
            queue_max,
            common: Arc::new(Semaphore::new(common)),
            reserved: reserved
                .map(|(name, part)| (name.clone(), Arc::new(Semaphore::new(part))))
                .collect(),
        }
    }

    /// Adjusts the shared pool to a new number of slots. Permits that are in use are removed by a later call.
    pub(super) fn resize(&self, slots_max: usize) {
        let mut present = self.permits_max.lock();
        let wanted = slots_max + self.queue_max;
        if wanted > *present {
            self.common
                .add_permits(wanted - std::mem::replace(&mut *present, wanted));
        } else {
            *present -= self.common.forget_permits(*present - wanted);
        }
    }

    /// Takes a permit for a request of a service, from the shared pool or else from the service's reserve.
    pub(super) fn take(&self, service: &str) -> Option<OwnedSemaphorePermit> {
        let take = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        take(&self.common).or_else(|| self.reserved.get(service).and_then(take))
    }

    /// Returns the number of permits in use.
    pub(super) fn taken(&self) -> usize {
        let reserved: usize = self
            .reserved
            .values()
            .map(|reserved| reserved.available_permits())
            .sum();
        let free = self.common.available_permits().saturating_add(reserved);
        self.permits_max.lock().saturating_sub(free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_takes_what_is_common_and_its_own_and_nothing_else() {
        let weights = [("flood", 100), ("calm", 300), ("quiet", 100)];
        let weights = weights.map(|(name, weight)| (name.to_owned(), weight));
        let permits = QueuePermits::new(4, 100, &BTreeMap::from(weights));
        let fill = |service: &str| -> Vec<OwnedSemaphorePermit> {
            std::iter::from_fn(|| permits.take(service)).collect()
        };
        let flood = fill("flood");
        assert_eq!(flood.len(), 4 + 50 + 10);
        let calm = fill("calm");
        assert_eq!(calm.len(), 30);
        assert_eq!(fill("unknown").len(), 0);
        assert_eq!(fill("quiet").len(), 10, "each gives back what it took");
        assert_eq!(permits.taken(), 94);
        drop((flood, calm));
        assert_eq!(permits.taken(), 0);
    }
}
