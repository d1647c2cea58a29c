//! A replica's list of prepared writes, which are numbered but not yet committed, and its commit point.

use std::collections::VecDeque;
use std::sync::Arc;

use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::Now;

use super::append::Append;
use super::environment::{Full, Store};
use super::group::Part;
use super::types::{Change, Key, RECORD_OVERHEAD_BYTES, Record, Seq, Stored, Version};

/// Maximum writes in flight per slot.
pub const PREPARED_MAX: usize = 256;

/// Maximum bytes of writes in flight per slot. With names and sequence numbers, they fit the 4 MiB frame of the small-message
/// transport.
pub const PREPARED_BYTES_MAX: usize = 2 << 20;

/// What a key will hold when all that is prepared is committed.
pub(super) struct KeyState {
    /// The entry. Its value may lack the last `appended_bytes`.
    pub(super) stored: Option<Stored>,
    appended_bytes: usize,
    /// The number of prepared writes that remove an entry of the key.
    pub(super) removals: u32,
}

impl KeyState {
    pub(super) fn value_bytes(&self) -> usize {
        let stored = self.stored.as_ref();
        stored.map_or(0, |it| it.value.len() + self.appended_bytes)
    }

    pub(super) fn delete(&mut self) {
        self.removals += u32::from(self.stored.take().is_some());
    }
}

/// A write with its time to live counted on this replica's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Prepared {
    record: Record,
    /// The decoded changes, if the record is a multi-key commit.
    group: Option<Vec<Part>>,
    /// The time from which the record's TTLs count.
    since: Now,
}

impl Prepared {
    /// Wraps a record whose TTL counts from `since`.
    pub(super) fn new(record: Record, since: Now) -> Self {
        let group = record.parts();
        Self {
            record,
            group,
            since,
        }
    }

    /// The record with the time that it has left at `now`.
    pub(super) fn record(&self, now: Now) -> Record {
        let mut record = self.record.clone();
        match self.group_at(now) {
            Some(parts) => record.change = Change::group(&parts),
            None => self.age(&mut record.change, now),
        }
        record
    }

    /// The changes of a multi-key commit, with the time that they have left at `now`.
    fn group_at(&self, now: Now) -> Option<Vec<Part>> {
        let mut parts = self.group.clone()?;
        for (_, change) in &mut parts {
            self.age(change, now);
        }
        Some(parts)
    }

    fn age(&self, change: &mut Change, now: Now) {
        change.convert_ttl(|ms| self.since.add_ms(ms).since_ms(now));
    }

    /// Iterates over the keys that the write changes, each with its change.
    fn parts(&self) -> impl Iterator<Item = (&Key, &Change)> {
        let single = (&self.record.key, &self.record.change);
        let single = self.group.is_none().then_some(single);
        let group = self.group.iter().flatten().map(|part| (&part.0, &part.1));
        single.into_iter().chain(group)
    }

    pub(super) const fn seq(&self) -> Seq {
        self.record.version.seq()
    }

    pub(super) const fn version(&self) -> Version {
        self.record.version
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.parts().map(|(key, _)| key)
    }

    /// The new expiry time, if this write changes only an entry's TTL.
    pub(super) fn expiry(&self) -> Option<Option<Now>> {
        match self.record.change {
            Change::Expire { ttl_ms } => Some(self.expires(ttl_ms)),
            Change::Put { .. } | Change::Delete => None,
        }
    }

    fn expires(&self, ttl_ms: Option<u64>) -> Option<Now> {
        ttl_ms.map(|ms| self.since.add_ms(ms))
    }

    /// Returns the write's size in bytes: an upper bound of both its size in a message and what its entries will be charged.
    pub(super) fn bytes(&self) -> usize {
        let parts = self.group.as_ref().map_or(0, Vec::len);
        self.record.bytes() + parts * RECORD_OVERHEAD_BYTES
    }

    /// Whether this write appends to the key's entry.
    pub(super) fn appends_to(&self, key: &Key) -> bool {
        self.parts()
            .any(|(of, change)| of == key && Append::in_change(of, change).is_some())
    }

    /// Applies this write's change of one key.
    pub(super) fn apply_to(&self, key: &Key, store: &mut dyn Store, now: Now) -> Result<(), Full> {
        for (_, change) in self.parts().filter(|(of, _)| *of == key) {
            let mut change = change.clone();
            self.age(&mut change, now);
            store.apply(key, &change, self.record.version, now)?;
        }
        Ok(())
    }

    /// Advances a key's state past this write.
    fn advance(&self, key: &Key, state: &mut KeyState) {
        let version = self.record.version;
        for (_, change) in self.parts().filter(|(of, _)| *of == key) {
            match (change, Append::in_change(key, change), &mut state.stored) {
                (Change::Delete, ..) => state.delete(),
                (Change::Put { ttl_ms, .. }, Some(append), Some(stored)) => {
                    stored.version = version;
                    stored.expires = self.expires(*ttl_ms);
                    state.appended_bytes += append.bytes.len();
                }
                (
                    Change::Put {
                        value,
                        class,
                        ttl_ms,
                    },
                    None,
                    stored,
                ) => {
                    *stored = Some(Stored {
                        value: Arc::clone(value),
                        version,
                        class: *class,
                        expires: self.expires(*ttl_ms),
                    });
                    state.appended_bytes = 0;
                }
                (Change::Expire { ttl_ms }, _, Some(stored)) => {
                    stored.expires = self.expires(*ttl_ms)
                }
                (Change::Put { .. } | Change::Expire { .. }, _, None) => {}
            }
        }
    }
}

/// Prepared writes above the commit point, without gaps: the first is *committed* + 1.
#[derive(Debug, Default)]
pub(super) struct List {
    committed: Seq,
    prepared: VecDeque<Prepared>,
    bytes: usize,
}

impl List {
    /// Creates an empty list of prepared writes that begins after `committed`.
    pub(super) fn after(committed: Seq) -> Self {
        Self {
            committed,
            ..Self::default()
        }
    }

    pub(super) const fn committed(&self) -> Seq {
        self.committed
    }

    pub(super) fn last(&self) -> Seq {
        self.prepared.back().map_or(self.committed, Prepared::seq)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.prepared.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether another write of `bytes` fits within the in-flight limits.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.prepared.len() < PREPARED_MAX && self.bytes.saturating_add(bytes) <= PREPARED_BYTES_MAX
    }

    /// Appends a write if it is the next in sequence, and returns whether it was.
    pub(super) fn push(&mut self, prepared: Prepared) -> bool {
        let is_next = prepared.seq() == self.last().next();
        if is_next {
            self.bytes += prepared.bytes();
            self.prepared.push_back(prepared);
        }
        is_next
    }

    /// Replaces all prepared writes with `records`.
    pub(super) fn replace(&mut self, records: Vec<Record>, now: Now) {
        self.prepared.clear();
        self.bytes = 0;
        for record in records {
            if record.version.seq() > self.committed {
                self.push(Prepared::new(record, now));
            }
        }
    }

    /// Commits the next write into the store; none when there is no next.
    pub(super) fn commit_next(
        &mut self,
        store: &mut dyn Store,
        now: Now,
    ) -> Result<Option<Prepared>, Full> {
        let Some(next) = self.prepared.front() else {
            return Ok(None);
        };
        if let Some(parts) = next.group_at(now) {
            store.apply_all(&parts, next.record.version, now)?;
        } else {
            let record = next.record(now);
            store.apply(&record.key, &record.change, record.version, now)?;
        }
        debug_assert_eq!(next.seq(), self.committed.next(), "writes commit in order");
        self.committed = next.seq();
        self.bytes = self.bytes.checked_sub(next.bytes()).debug_unwrap_or(0);
        Ok(self.prepared.pop_front())
    }

    /// The last prepared write about a key.
    pub(super) fn last_about(&self, key: &Key) -> Option<Seq> {
        let mut latest_first = self.prepared.iter().rev();
        latest_first
            .find(|prepared| prepared.keys().any(|of| of == key))
            .map(Prepared::seq)
    }

    pub(super) fn state(&self, key: &Key, store: &mut dyn Store) -> KeyState {
        let (stored, appended_bytes) = store.head(key).unzip();
        let mut state = KeyState {
            stored,
            appended_bytes: appended_bytes.unwrap_or(0),
            removals: 0,
        };
        for write in &self.prepared {
            write.advance(key, &mut state);
        }
        state
    }

    /// The prepared writes with numbers above `seq`.
    pub(super) fn above(&self, seq: Seq) -> impl Iterator<Item = &Prepared> {
        self.prepared.iter().filter(move |next| next.seq() > seq)
    }
}
