//! A limit on the number and bytes of items in flight. It never waits: acquiring a permit fails when the limit is reached.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit on the number of items in flight and on their bytes.
#[derive(Debug)]
pub(super) struct Capacity {
    count: AtomicUsize,
    bytes: AtomicUsize,
    count_max: usize,
    bytes_max: usize,
}

/// A share of a [`Capacity`], released on drop.
#[derive(Debug)]
pub(super) struct CapacityPermit {
    capacity: Arc<Capacity>,
    bytes: usize,
}

impl Capacity {
    pub(super) fn new(count_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            count: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            count_max,
            bytes_max,
        })
    }

    /// Acquires a permit for one item of `bytes`, or returns `None` if a limit would be exceeded.
    pub(super) fn take(self: &Arc<Self>, bytes: usize) -> Option<CapacityPermit> {
        grow(&self.count, 1, self.count_max)?;
        if grow(&self.bytes, bytes, self.bytes_max).is_none() {
            self.count.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        Some(CapacityPermit {
            capacity: Arc::clone(self),
            bytes,
        })
    }

    /// The number of items in flight.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }
}

impl Drop for CapacityPermit {
    fn drop(&mut self) {
        self.capacity.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.capacity.count.fetch_sub(1, Ordering::Relaxed);
    }
}

fn grow(counter: &AtomicUsize, by: usize, max: usize) -> Option<usize> {
    // The counters guard no other memory, so relaxed ordering is enough.
    counter
        .try_update(Ordering::Relaxed, Ordering::Relaxed, |now| {
            now.checked_add(by).filter(|next| *next <= max)
        })
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_capacity_refuses_and_released_permits_are_reused() {
        let capacity = Capacity::new(2, 100);
        let first = capacity.take(60).unwrap();
        assert!(capacity.take(41).is_none(), "too many bytes");
        assert_eq!(capacity.count(), 1, "what was refused left nothing behind");
        let second = capacity.take(40).unwrap();
        assert!(capacity.take(0).is_none(), "too many things");
        drop(first);
        assert!(capacity.take(usize::MAX).is_none());
        let third = capacity.take(60).unwrap();
        drop((second, third));
        assert_eq!(capacity.count(), 0);
    }
}
