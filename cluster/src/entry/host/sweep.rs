//! Deletes the entries of retired domains, and the cached ones of cleared domains, box by box, in bounded steps.

use tokio::sync::oneshot;
use ultrakv_actors::DomainTag;
use ultrakv_base::to_usize;
use ultrakv_cache::{EntryBox, EntryOwner, EntryTable};

/// The most boxes (partitions of entries) that one step of a domain's deletion visits.
const BOXES_MAX: usize = 4_096;

/// The most entries that one step of a domain's deletion drops, which takes some hundred microseconds.
const ENTRIES_MAX: usize = 1_024;

/// The deletion of one domain's entries.
#[derive(Debug)]
pub(super) struct Sweep {
    tag: DomainTag,
    is_cached_only: bool,
    after: Option<EntryBox>,
    dropped: u64,
    replies: Vec<oneshot::Sender<u64>>,
}

impl Sweep {
    /// Creates a sweep whose count starts at the `dropped` entries of earlier sweeps.
    pub(super) const fn new(tag: DomainTag, dropped: u64) -> Self {
        Self {
            tag,
            is_cached_only: false,
            after: None,
            dropped,
            replies: Vec::new(),
        }
    }

    /// Creates a sweep that leaves the kept entries. Like an eviction, it is not replicated.
    pub(super) fn of_cached(tag: DomainTag, reply: oneshot::Sender<u64>) -> Self {
        Self {
            is_cached_only: true,
            replies: vec![reply],
            ..Self::new(tag, 0)
        }
    }

    /// The domain, if all of its entries are deleted.
    pub(super) fn retired(&self) -> Option<DomainTag> {
        (!self.is_cached_only).then_some(self.tag)
    }

    /// Returns the number of entries dropped so far.
    pub(super) const fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Registers a waiter, which gets the count once all entries are gone.
    pub(super) fn add_waiter(&mut self, reply: oneshot::Sender<u64>) {
        self.replies.push(reply);
    }

    /// Runs one step of the deletion of a domain's entries. Returns whether it was the last, in which case the waiters have been notified.
    pub(super) fn step(&mut self, entries: &mut EntryTable<'_>) -> bool {
        let mut left = ENTRIES_MAX;
        for _ in 0..BOXES_MAX {
            let Some(at) = entries.box_after(self.after) else {
                if let Some(tag) = self.retired() {
                    entries.forget_removals(&EntryOwner(tag.0));
                }
                for reply in self.replies.drain(..) {
                    // The waiter may have gone.
                    let _ = reply.send(self.dropped);
                }
                return true;
            };
            let dropped = if self.is_cached_only {
                entries.remove_cached(at, &self.tag.0, left)
            } else {
                entries.remove_beginning(at, &self.tag.0, left)
            };
            self.dropped += dropped;
            left = left.saturating_sub(to_usize(dropped));
            if left == 0 {
                return false; // There may be more in this box.
            }
            self.after = Some(at);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::{Budget, Entry, EntryClass, Shard, ShardConfig};

    use super::*;

    #[test]
    fn all_of_a_domain_goes_step_by_step_and_nothing_else() {
        let mut shard = Shard::new(ShardConfig::new(Budget::of_bytes(64 << 20)));
        let mut effects = Vec::new();
        let mut entries = shard.entries(&mut effects);
        let put = |entries: &mut EntryTable<'_>, at, tag: u8, number: u32| {
            let key = [&[tag; 16][..], &number.to_be_bytes()].concat();
            let entry = Entry {
                value: [1][..].into(),
                version: 1,
                class: EntryClass::Kept,
                expires: None,
            };
            entries.put(EntryBox(at), &key, entry).unwrap();
        };
        for number in 0..3_000 {
            put(&mut entries, 5, 1, number);
            put(&mut entries, u16::try_from(number).unwrap(), 2, number);
        }
        put(&mut entries, 9, 1, 0);
        let (reply, mut response) = oneshot::channel();
        let mut sweep = Sweep::new(DomainTag([1; 16]), 5);
        sweep.add_waiter(reply);
        let mut steps = 1;
        while !sweep.step(&mut entries) {
            assert!(response.try_recv().is_err(), "answered before it was done");
            steps += 1;
        }
        assert_eq!((steps, response.try_recv()), (3, Ok(3_006)));
        let left = (0..3_000)
            .map(|at| entries.clear(EntryBox(at)))
            .sum::<u64>();
        assert_eq!(left, 3_000);
    }
}
