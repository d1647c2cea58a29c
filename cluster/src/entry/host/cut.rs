//! A shard's part of a *cut*: the entries of the whole cluster at one moment, which a backup reads while writes go on.
//!
//! All members hold new writes. Each then adds the slots that it serves to the cut, and all go on. From then on a shard keeps what a
//! key had before its first change, even if the slot moves to another node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use ultrakv_base::to_u64;
use ultrakv_cache::{ENTRY_OVERHEAD_BYTES, Now};
use ultrakv_cluster_protocol::replica::{CopyEntry, Key, Page, Stored, Version};
use ultrakv_wire::DomainTag;

/// Writes are held for at most this long, which is less than they are retried.
const HOLD_MS_MAX: u64 = 2_000;
/// A cut ends when its backup has been silent for this long.
const SILENCE_MS_MAX: u64 = 60_000;
const CUTS_MAX: usize = 4;

/// Identifies a cut.
pub(crate) type CutId = u64;

/// What a backup asks of each member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum CutStep {
    /// Begins a cut of these domains, and holds new writes.
    Hold(BTreeSet<DomainTag>),
    /// Adds the slots that the member serves now, and returns those that are new.
    Add,
    /// Lets writes go on. It fails if they have gone on already.
    Release,
    /// Says that the backup is still running.
    Renew,
    End,
}

/// Why a cut cannot be read or continued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CutError {
    #[error("too many backups are running")]
    TooMany,
    #[error("the pause of writes ended too early")]
    Late,
    #[error("it has restarted, or too much was written before the backup had read the entries")]
    Lost,
}

#[derive(Debug)]
struct Cut {
    /// Until when it holds writes; `None` once it has released them.
    holds_until: Option<Now>,
    renewed_at: Now,
    domains: BTreeSet<DomainTag>,
    /// For each slot, the last version that was committed at the cut.
    slots: BTreeMap<u16, Version>,
    /// What each changed key had at the cut, by slot. A key whose version shows that it is new needs no record.
    before: BTreeMap<u16, BTreeMap<Key, Option<Stored>>>,
    bytes: u64,
}

/// A shard's cuts.
#[derive(Debug, Default)]
pub(super) struct Cuts(BTreeMap<CutId, Cut>);

impl Cuts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn hold_writes(&self, now: Now) -> bool {
        self.0.values().any(|cut| cut.holds_until > Some(now))
    }

    pub(super) fn include(&self, slot: u16) -> bool {
        self.0.values().any(|cut| cut.slots.contains_key(&slot))
    }

    pub(super) fn expire(&mut self, now: Now) {
        self.0
            .retain(|_, cut| now.since_ms(cut.renewed_at) < SILENCE_MS_MAX);
    }

    /// Takes a step, and returns the slots that it adds out of the `served` ones.
    pub(super) fn step(
        &mut self,
        id: CutId,
        step: CutStep,
        served: Vec<(u16, Version)>,
        now: Now,
    ) -> Result<Vec<u16>, CutError> {
        match step {
            CutStep::Hold(_) if self.0.len() == CUTS_MAX || self.hold_writes(now) => {
                return Err(CutError::TooMany);
            }
            CutStep::Hold(domains) => {
                self.0.entry(id).or_insert(Cut {
                    holds_until: Some(now.add_ms(HOLD_MS_MAX)),
                    renewed_at: now,
                    domains,
                    slots: BTreeMap::new(),
                    before: BTreeMap::new(),
                    bytes: 0,
                });
            }
            CutStep::Add => {
                let slots = &mut self.holding(id, now)?.slots;
                let new = Vec::from_iter(
                    served
                        .into_iter()
                        .filter(|(slot, _)| !slots.contains_key(slot)),
                );
                slots.extend(new.iter().copied());
                return Ok(new.into_iter().map(|(slot, _)| slot).collect());
            }
            CutStep::Release => self.holding(id, now)?.holds_until = None,
            CutStep::Renew => self.0.get_mut(&id).ok_or(CutError::Lost)?.renewed_at = now,
            CutStep::End => drop(self.0.remove(&id)),
        }
        Ok(Vec::new())
    }

    fn holding(&mut self, id: CutId, now: Now) -> Result<&mut Cut, CutError> {
        let cut = self.0.get_mut(&id).ok_or(CutError::Lost)?;
        (cut.holds_until > Some(now))
            .then_some(cut)
            .ok_or(CutError::Late)
    }

    /// Call this before a write with this version changes a key. A cut that would keep more than `bytes_max` ends.
    pub(super) fn preserve(
        &mut self,
        slot: u16,
        (key, version): (&Key, Version),
        bytes_max: u64,
        mut read: impl FnMut() -> Option<Stored>,
    ) {
        self.0.retain(|_, cut| {
            let last = cut
                .slots
                .get(&slot)
                .filter(|_| cut.domains.contains(&key.tag()));
            let is_known = cut.before.get(&slot).is_some_and(|it| it.contains_key(key));
            if let Some(&last) = last.filter(|_| !is_known) {
                let stored = read().filter(|it| it.version <= last);
                if stored.is_some() || version <= last {
                    let value_bytes = stored.as_ref().map_or(0, |it| it.value.len());
                    cut.bytes += to_u64(key.name.len() + value_bytes) + ENTRY_OVERHEAD_BYTES;
                    cut.before
                        .entry(slot)
                        .or_default()
                        .insert(key.clone(), stored);
                }
            }
            cut.bytes <= bytes_max
        });
    }

    /// The changes of a slot that is in a cut.
    pub(super) fn changes(&self, id: CutId, slot: u16) -> Result<Changes<'_>, CutError> {
        let cut = self.0.get(&id).ok_or(CutError::Lost)?;
        Ok(Changes {
            last: *cut.slots.get(&slot).ok_or(CutError::Lost)?,
            before: cut.before.get(&slot),
        })
    }
}

/// How one slot has changed since a cut.
#[derive(Clone, Copy)]
pub(super) struct Changes<'a> {
    last: Version,
    before: Option<&'a BTreeMap<Key, Option<Stored>>>,
}

impl Changes<'_> {
    pub(super) const NONE: Self = Self {
        last: Version(u64::MAX),
        before: None,
    };

    /// A key's entry at the cut, given its present one.
    pub(super) fn get(self, key: &Key, present: Option<Stored>, now: Now) -> Option<CopyEntry> {
        let before = self.before.and_then(|before| before.get(key)).cloned();
        let present = present.filter(|it| it.version <= self.last);
        Some(copy_of(key, before.unwrap_or(present)?, now))
    }

    /// Turns the slot's present page after a key into that of the cut. Also returns the key after which the next page begins, if there is
    /// one.
    pub(super) fn undo(
        self,
        page: Page,
        after: Option<&Key>,
        bytes_max: usize,
        now: Now,
    ) -> (Vec<CopyEntry>, Option<Key>) {
        let Page {
            mut entries,
            is_last,
        } = page;
        let mut last = entries.last().filter(|_| !is_last).map(|it| it.key.clone());
        entries.retain(|it| it.version <= self.last);
        let Some(before) = self.before else {
            return (entries, last);
        };
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let end = last.clone().map_or(Bound::Unbounded, Bound::Included);
        let mut restored = Vec::new();
        let mut bytes = 0;
        for (key, stored) in before.range((start, end.as_ref())) {
            let Some(entry) = stored.clone().map(|it| copy_of(key, it, now)) else {
                continue;
            };
            bytes += entry.bytes();
            restored.push(entry);
            if bytes >= bytes_max {
                last = Some(key.clone());
                break;
            }
        }
        entries.retain(|it| {
            !before.contains_key(&it.key) && last.as_ref().is_none_or(|last| it.key <= *last)
        });
        entries.extend(restored);
        (entries, last)
    }
}

fn copy_of(key: &Key, stored: Stored, now: Now) -> CopyEntry {
    CopyEntry {
        key: key.clone(),
        value: stored.value,
        version: stored.version,
        class: stored.class,
        ttl_ms: stored.expires.map(|expires| expires.since_ms(now)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ultrakv_cache::EntryClass;

    use super::*;

    const NOW: Now = Now(0);
    const LAST: Version = Version(100);

    fn key(name: u8) -> Key {
        Key {
            domain: [0; 32],
            name: [name].into(),
        }
    }

    fn stored(value: u8) -> Stored {
        Stored {
            value: [value].into(),
            version: Version(value.into()),
            class: EntryClass::Kept,
            expires: None,
        }
    }

    fn hold() -> CutStep {
        CutStep::Hold(BTreeSet::from([key(0).tag()]))
    }

    fn cut_of_slot_0() -> Cuts {
        let mut cuts = Cuts::default();
        for step in [hold(), CutStep::Add, CutStep::Release] {
            cuts.step(1, step, vec![(0, LAST)], NOW).unwrap();
        }
        cuts
    }

    #[test]
    fn a_hold_that_has_run_out_cannot_be_released() {
        let mut cuts = Cuts::default();
        cuts.step(1, hold(), Vec::new(), NOW).unwrap();
        assert!(cuts.hold_writes(Now(HOLD_MS_MAX - 1)) && !cuts.hold_writes(Now(HOLD_MS_MAX)));
        let released = cuts.step(1, CutStep::Release, Vec::new(), Now(HOLD_MS_MAX));
        assert_eq!(released, Err(CutError::Late));
    }

    #[test]
    fn a_cut_is_lost_by_too_many_old_values_but_not_by_new_keys() {
        let mut cuts = cut_of_slot_0();
        cuts.preserve(0, (&key(2), Version(101)), 0, || None);
        cuts.preserve(0, (&key(2), Version(102)), 0, || Some(stored(101)));
        assert!(cuts.changes(1, 0).is_ok());
        cuts.preserve(0, (&key(1), Version(103)), 0, || Some(stored(1)));
        assert_eq!(cuts.changes(1, 0).err(), Some(CutError::Lost));
    }

    proptest! {
        #[test]
        fn pages_show_the_cut_whatever_is_written_between_them(
            first in prop::collection::btree_map(0..20_u8, 0..=100_u8, 0..20),
            mut writes in prop::collection::vec(prop::collection::vec((0..20_u8, any::<Option<u8>>()), 0..12), 0..8),
        ) {
            let mut table = BTreeMap::from_iter(first.into_iter().map(|(name, value)| (key(name), stored(value))));
            let entries = |table: &BTreeMap<Key, Stored>| Vec::from_iter(table.iter().map(|(key, it)| copy_of(key, it.clone(), NOW)));
            let expected = entries(&table);
            let mut cuts = cut_of_slot_0();
            let mut found = Vec::new();
            let mut after = None;
            loop {
                for (name, value) in writes.pop().unwrap_or_default() {
                    let version = value.map_or(Version(101), |value| stored(value).version);
                    cuts.preserve(0, (&key(name), version), u64::MAX, || table.get(&key(name)).cloned());
                    table.remove(&key(name));
                    table.extend(value.map(|value| (key(name), stored(value))));
                }
                let mut rest = entries(&table);
                rest.retain(|entry| Some(&entry.key) > after.as_ref());
                let is_last = rest.len() <= 3;
                rest.truncate(3);
                let page = Page { entries: rest, is_last };
                let (read, next) = cuts.changes(1, 0).unwrap().undo(page, after.as_ref(), 500, NOW);
                found.extend(read);
                after = next;
                if after.is_none() {
                    break;
                }
            }
            found.sort_by(|one, other| one.key.cmp(&other.key));
            prop_assert_eq!(found, expected);
        }
    }
}
