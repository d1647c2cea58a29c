//! Keeps the nodes' own copies from bringing a deleted block back.
//!
//! A copy reads a block on one node and stores it on another, and a deletion may pass between the two. So each node remembers its
//! deletions for longer than a copy lives, and refuses copies of their blocks. A logged deletion has a position, so it does not hold up a
//! copy that began after all members had applied it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use ultrakv_actors::{Deadline, Deletion, DomainTag};
use ultrakv_cache::{BlockKey, Now};
use ultrakv_cluster_protocol::metadata::View;
use ultrakv_wire::NodeId;

/// How long a copy may take from its read to its store.
pub const COPY_LIFETIME: Duration = Duration::from_secs(20);
/// How long a deletion is remembered. That covers a copy's lifetime, and the 30 seconds that a deletion may take to reach its source.
const MEMORY_MS: u64 = 60_000;
/// The most deleted keys, and the most batches of the log's records, that are remembered. Beyond that, more copies are refused.
const KEYS_MAX: usize = 1 << 18;
const BATCHES_MAX: usize = 1 << 12;

/// What a copy knows of deletions. It is taken before the block is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyTicket {
    /// The position up to which all running members had applied the log of deletions.
    pub(super) settled: u64,
    pub(super) deadline: Deadline,
}

#[derive(Debug)]
struct Batch {
    until: Now,
    /// The position of its last record.
    position: u64,
    deletions: Arc<[Deletion]>,
}

/// The deletions that a node has applied lately. All times are of its own monotonic clock.
#[derive(Debug, Default)]
pub struct RecentDeletions {
    /// Until when each key is remembered, and the same in the order of those times.
    keys: BTreeMap<BlockKey, Now>,
    key_order: VecDeque<(Now, DomainTag, BlockKey)>,
    batches: VecDeque<Batch>,
    /// For each domain whose keys were dropped for lack of space, until when any of its keys counts as deleted.
    lacks_keys: BTreeMap<DomainTag, Now>,
    /// The last batch that was dropped for lack of space: until when it counts, and its position.
    lacks_batch: (Now, u64),
}

impl RecentDeletions {
    /// Records a request's deletion of these blocks.
    pub fn add_keys(&mut self, domain: DomainTag, keys: impl Iterator<Item = BlockKey>, now: Now) {
        let until = now.add_ms(MEMORY_MS);
        for key in keys {
            self.keys.insert(key, until);
            self.key_order.push_back((until, domain, key));
        }
        self.trim(now);
    }

    /// Records the log's deletions up to a position.
    pub fn add_logged(&mut self, deletions: Arc<[Deletion]>, position: u64, now: Now) {
        self.batches.push_back(Batch {
            until: now.add_ms(MEMORY_MS),
            position,
            deletions,
        });
        self.trim(now);
    }

    /// Whether a copy must be refused that began when all running members had applied the log up to `settled`.
    pub fn refuses(&mut self, domain: DomainTag, key: &BlockKey, settled: u64, now: Now) -> bool {
        self.trim(now);
        let (lacks_batch_until, lacking_position) = self.lacks_batch;
        let newest_first = self.batches.iter().rev();
        let mut later = newest_first.take_while(|batch| batch.position > settled);
        let covers = |deletion: &Deletion| deletion.covers_in(key, Some(domain));
        self.lacks_keys.contains_key(&domain)
            || now < lacks_batch_until && lacking_position > settled
            || self.keys.contains_key(key)
            || later.any(|batch| batch.deletions.iter().any(covers))
    }

    fn trim(&mut self, now: Now) {
        while let Some(&(until, domain, key)) = self.key_order.front()
            && (until <= now || self.key_order.len() > KEYS_MAX)
        {
            self.key_order.pop_front();
            self.lacks_keys.insert(domain, until);
            if self.keys.get(&key) == Some(&until) {
                self.keys.remove(&key);
            }
        }
        self.lacks_keys.retain(|_, until| *until > now);
        while let Some(oldest) = self.batches.front()
            && (oldest.until <= now || self.batches.len() > BATCHES_MAX)
        {
            self.lacks_batch = (oldest.until, oldest.position);
            self.batches.pop_front();
        }
    }
}

/// Admits copies to a node, and makes deletions wait for those that it has admitted.
#[derive(Debug, Default)]
pub struct CopyGate {
    state: Mutex<GateState>,
    has_ended: Notify,
}

#[derive(Debug, Default)]
struct GateState {
    recent: RecentDeletions,
    /// The copies that are being stored, by their numbers. The limits on requests in flight bound them.
    arriving: BTreeMap<u64, (DomainTag, BlockKey)>,
    admitted: u64,
    /// The position up to which this node has applied the log, and the Raft index at which its member's state had last changed then.
    applied: (u64, u64),
}

/// An admitted copy. Drop it once the block is stored.
pub(super) struct Arrival<'a> {
    gate: &'a CopyGate,
    number: u64,
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.gate.state.lock().arriving.remove(&self.number);
        self.gate.has_ended.notify_waiters();
    }
}

impl CopyGate {
    pub(super) fn admit(
        &self,
        domain: DomainTag,
        key: BlockKey,
        ticket: CopyTicket,
        now: Now,
    ) -> Option<Arrival<'_>> {
        let mut state = self.state.lock();
        if ticket.deadline.passed(now) || state.recent.refuses(domain, &key, ticket.settled, now) {
            return None;
        }
        let number = state.admitted;
        state.admitted += 1;
        state.arriving.insert(number, (domain, key));
        Some(Arrival { gate: self, number })
    }

    /// Call this before removing blocks on request. No copy of them is being stored when it returns.
    pub(super) async fn close_to_keys(&self, domain: DomainTag, keys: &[BlockKey], now: Now) {
        self.state
            .lock()
            .recent
            .add_keys(domain, keys.iter().copied(), now);
        self.await_arrivals(|_, key| keys.contains(key)).await;
    }

    /// As [`Self::close_to_keys`], for the log's records up to a position.
    pub(crate) async fn close_to_logged(
        &self,
        deletions: &Arc<[Deletion]>,
        position: u64,
        now: Now,
    ) {
        let batch = Arc::clone(deletions);
        self.state.lock().recent.add_logged(batch, position, now);
        self.await_arrivals(|domain, key| {
            deletions.iter().any(|it| it.covers_in(key, Some(domain)))
        })
        .await;
    }

    /// Waits for the copies of deleted blocks that were admitted so far. Each ends with its deadline.
    async fn await_arrivals(&self, is_deleted: impl Fn(DomainTag, &BlockKey) -> bool) {
        let admitted = self.state.lock().admitted;
        let is_arriving = || {
            let state = self.state.lock();
            let mut earlier = state.arriving.range(..admitted);
            earlier.any(|(_, (domain, key))| is_deleted(*domain, key))
        };
        loop {
            let has_ended = self.has_ended.notified();
            if !is_arriving() {
                return;
            }
            has_ended.await;
        }
    }

    /// Notes that this node has applied the log of a view up to a position.
    pub(crate) fn note_applied(&self, view: &View, me: NodeId, position: u64) {
        self.state.lock().applied = (position, changed_index(view, me));
    }

    /// Whether this node may still have blocks that were deleted while it was down, which the others no longer remember.
    pub(crate) fn is_catching_up(&self, view: &View, me: NodeId) -> bool {
        let (position, known_index) = self.state.lock().applied;
        position < view.deletions_due(me) && known_index != changed_index(view, me)
    }
}

fn changed_index(view: &View, node: NodeId) -> u64 {
    view.members().get(node).map_or(0, |it| it.changed_index)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const DOMAIN: DomainTag = DomainTag([1; 16]);
    const TICKET: CopyTicket = CopyTicket {
        settled: 0,
        deadline: Deadline::NEVER,
    };

    fn key(number: usize) -> BlockKey {
        let mut bytes = [0; 32];
        bytes[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
        BlockKey::from_bytes(bytes)
    }

    #[test]
    fn a_deletion_waits_only_for_admitted_copies_of_its_blocks() {
        let gate = CopyGate::default();
        let arrival = gate.admit(DOMAIN, key(1), TICKET, Now(0));
        let _other = gate.admit(DOMAIN, key(2), TICKET, Now(0));
        let keys = [key(1)];
        let mut deletion = Box::pin(gate.close_to_keys(DOMAIN, &keys, Now(0)));
        assert!((&mut deletion).now_or_never().is_none());
        assert!(gate.admit(DOMAIN, key(1), TICKET, Now(0)).is_none());
        drop(arrival);
        assert!(deletion.now_or_never().is_some());
        assert!(gate.admit(DOMAIN, key(1), TICKET, Now(MEMORY_MS)).is_some());
    }

    #[test]
    fn a_clearing_holds_up_only_earlier_copies_in_its_domain() {
        let mut recent = RecentDeletions::default();
        recent.add_logged(Arc::new([Deletion::Domain(DOMAIN)]), 7, Now(0));
        assert!(recent.refuses(DOMAIN, &key(1), 6, Now(1)));
        assert!(!recent.refuses(DOMAIN, &key(1), 7, Now(1)));
        assert!(!recent.refuses(DomainTag([2; 16]), &key(1), 6, Now(1)));
    }

    #[test]
    fn what_does_not_fit_counts_as_deleted_until_its_time_is_over() {
        let mut recent = RecentDeletions::default();
        recent.add_keys(DOMAIN, (0..=KEYS_MAX).map(key), Now(0));
        assert!(!recent.refuses(DomainTag([2; 16]), &key(0), 0, Now(1)));
        assert!(recent.refuses(DOMAIN, &key(0), 0, Now(MEMORY_MS - 1)));
        assert!(!recent.refuses(DOMAIN, &key(0), 0, Now(MEMORY_MS)));
        for position in 1..=ultrakv_base::to_u64(BATCHES_MAX) + 1 {
            recent.add_logged(Arc::new([]), position, Now(MEMORY_MS));
        }
        assert!(recent.refuses(DOMAIN, &key(0), 0, Now(MEMORY_MS)));
        assert!(!recent.refuses(DOMAIN, &key(0), 1, Now(MEMORY_MS)));
    }
}
