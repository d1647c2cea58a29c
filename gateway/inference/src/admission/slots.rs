//! The occupied generation slots and their expected finish times, from which a new request's wait is estimated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ultrakv_actors::clock::{Deadline, Now};

/// A node's generation slots, each of which runs one generation at a time.
#[derive(Debug)]
pub(super) struct Slots {
    pub(super) slots_max: usize,
    taken: u64,
    /// The estimated finish time of each running generation.
    ends: BTreeMap<u64, Deadline>,
    /// The generation slots that background work occupies.
    background: BTreeSet<u64>,
}

impl Slots {
    /// Creates `slots_max` free generation slots, at least one.
    pub(super) fn new(slots_max: usize) -> Self {
        Self {
            slots_max: slots_max.max(1),
            taken: 0,
            ends: BTreeMap::new(),
            background: BTreeSet::new(),
        }
    }

    /// Occupies a generation slot until it is freed, and returns its id.
    pub(super) fn take(&mut self, ends: Deadline, is_background: bool) -> u64 {
        self.taken += 1;
        self.ends.insert(self.taken, ends);
        if is_background {
            self.background.insert(self.taken);
        }
        self.taken
    }

    pub(super) fn free(&mut self, slot: u64) {
        self.ends.remove(&slot);
        self.background.remove(&slot);
    }

    /// Whether a free generation slot may go to background work.
    pub(super) fn accepts_background(&self) -> bool {
        self.background.len() < (self.slots_max - 1).max(1)
    }

    pub(super) fn has_free(&self) -> bool {
        self.running() < self.slots_max
    }

    /// The number of occupied generation slots.
    pub(super) fn running(&self) -> usize {
        self.ends.len()
    }

    /// Estimates the wait for a generation slot behind `before` of queued work, which is divided among the slots as they become free.
    pub(super) fn wait(&self, before: Duration, now: Now) -> Duration {
        let busy = self.ends.values().map(|ends| ends.remaining(now));
        let free = self.slots_max.saturating_sub(self.ends.len());
        let mut free_in: Vec<Duration> = busy.collect();
        free_in.resize(free_in.len() + free, Duration::ZERO);
        free_in.sort_unstable();
        let mut free_in = free_in.into_iter();
        let mut wait = free_in.next().unwrap_or_default();
        let mut left = before;
        // The number of slots working on the queued work once `wait` has passed.
        let mut working = 1;
        for next in free_in {
            let done = next.saturating_sub(wait).saturating_mul(working);
            if left <= done {
                break;
            }
            left = left.saturating_sub(done);
            wait = next;
            working += 1;
        }
        wait.saturating_add(left / working)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_work_is_divided_among_slots_as_they_become_free() {
        let mut slots = Slots::new(3);
        let check = |slots: &Slots, before: u64, wait: u64| {
            let seconds = Duration::from_secs;
            assert_eq!(slots.wait(seconds(before), Now(1_000)), seconds(wait));
        };
        check(&slots, 0, 0);
        check(&slots, 9, 3);
        let first = slots.take(Deadline { at: Now(11_000) }, false);
        slots.take(Deadline { at: Now(3_000) }, false);
        check(&slots, 0, 0);
        slots.take(Deadline { at: Now(5_000) }, false);
        assert_eq!(slots.running(), 3);
        check(&slots, 0, 2);
        check(&slots, 2, 4);
        check(&slots, 14, 10);
        check(&slots, 17, 11);
        // A generation past its estimate is assumed to finish at any moment.
        assert_eq!(slots.wait(Duration::ZERO, Now(4_000)), Duration::ZERO);
        slots.free(first);
        check(&slots, 0, 0);
    }
}
