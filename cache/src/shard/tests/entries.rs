//! Scenario tests of entries.

use super::*;
use crate::entry::{Entry, EntryBox, EntryClass, EntryFull};

const AT: EntryBox = EntryBox(7);

impl Fixture {
    /// Runs one step on the entry table, then checks the shard's consistency.
    pub(super) fn with_entries<T>(&mut self, step: impl FnOnce(&mut EntryTable<'_>) -> T) -> T {
        self.effects.clear();
        let outcome = step(&mut self.shard.entries(&mut self.effects));
        check::assert_consistent(&self.shard);
        outcome
    }

    pub(super) fn entry(
        &mut self,
        number: u8,
        bytes: usize,
        class: EntryClass,
    ) -> Result<(), EntryFull> {
        self.with_entries(|entries| entries.put(AT, &[number], entry(number, bytes, class)))
    }

    fn value(&mut self, number: u8) -> Option<Vec<u8>> {
        let found = self.with_entries(|entries| entries.get(AT, &[number]));
        found.map(|entry| entry.value.to_vec())
    }
}

fn entry(number: u8, bytes: usize, class: EntryClass) -> Entry {
    Entry {
        value: vec![number; bytes].into(),
        version: 1,
        class,
        expires: None,
    }
}

const ENTRY_BYTES: u64 = 1_001 + crate::entry::ENTRY_OVERHEAD_BYTES;

/// A shard of 32 pages with space for four entries of 1 000 bytes.
fn fixture() -> Fixture {
    let mut config = config(32);
    config.budget.entry_bytes_max = 4 * ENTRY_BYTES;
    Fixture::new(config)
}

#[test]
fn get_returns_the_last_write() {
    let mut fixture = fixture();
    fixture.entry(1, 10, EntryClass::Kept).unwrap();
    let second = Entry {
        version: 1 << 44,
        expires: Some(Now(5)),
        ..entry(1, 20, EntryClass::Cached)
    };
    fixture
        .with_entries(|entries| entries.put(AT, &[1], second.clone()))
        .unwrap();
    let found = fixture.with_entries(|entries| {
        assert_eq!(entries.get(AT, &[2]), None);
        assert_eq!(entries.get(EntryBox(8), &[1]), None, "another box");
        entries.get(AT, &[1])
    });
    assert_eq!(found, Some(second));
    assert_eq!(fixture.shard.stats().entries, 1);
}

#[test]
fn a_full_quota_evicts_cached_entries_and_refuses_beside_kept_ones() {
    let mut fixture = fixture();
    for number in 0..4 {
        fixture.entry(number, 1_000, EntryClass::Cached).unwrap();
    }
    assert!(
        fixture.value(0).is_some(),
        "read, so no longer the first to go"
    );
    fixture.entry(4, 1_000, EntryClass::Kept).unwrap();
    assert_eq!(fixture.value(1), None);
    for number in 5..8 {
        fixture.entry(number, 1_000, EntryClass::Kept).unwrap();
    }
    assert_eq!(fixture.entry(8, 1, EntryClass::Cached), Err(EntryFull));
    assert_eq!(fixture.entry(8, 5_000, EntryClass::Kept), Err(EntryFull));
    fixture.entry(4, 1_000, EntryClass::Kept).unwrap();
    assert_eq!(fixture.entry(4, 1_001, EntryClass::Kept), Err(EntryFull));
    assert_eq!(
        fixture.value(4),
        Some(vec![4; 1_000]),
        "a refused write changes nothing"
    );
}

#[test]
fn entry_that_cannot_fit_evicts_nothing() {
    let mut fixture = fixture();
    fixture.entry(1, 1_000, EntryClass::Kept).unwrap();
    fixture.entry(2, 1_000, EntryClass::Cached).unwrap();
    assert_eq!(fixture.entry(3, 4_000, EntryClass::Cached), Err(EntryFull));
    assert!(fixture.value(2).is_some());
}

#[test]
fn capacity_check_counts_promised_writes_and_evicts_at_once() {
    let mut fixture = fixture();
    fixture.entry(1, 1_000, EntryClass::Kept).unwrap();
    fixture.entry(2, 1_000, EntryClass::Cached).unwrap();
    let mut has_capacity = |key: u8, ahead| {
        fixture.with_entries(|entries| entries.has_room(AT, &[key], 1_000, ahead * ENTRY_BYTES))
    };
    assert!(has_capacity(3, 1));
    assert!(!has_capacity(3, 3), "one is kept, three are promised");
    assert!(has_capacity(1, 3), "in the place of the kept one");
    assert_eq!(fixture.value(2), None, "made room");
    assert_eq!(fixture.shard.stats().refused, 1);
}

#[test]
fn bytes_left_ignores_cached_entries_and_blocks() {
    let mut fixture = fixture();
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    fixture.entry(1, 1_000, EntryClass::Cached).unwrap();
    fixture.entry(2, 1_000, EntryClass::Kept).unwrap();
    let (all, left) =
        fixture.with_entries(|entries| (entries.entry_bytes_max(), entries.bytes_left()));
    assert_eq!((all, left), (4 * ENTRY_BYTES, 3 * ENTRY_BYTES));
}

#[test]
fn entries_push_blocks_out_but_not_leased_ones() {
    let mut fixture = fixture();
    (1..=32).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    let lent: Vec<Lent> = (3..=32)
        .map(|number| fixture.get(number, Term::Held).unwrap())
        .collect();
    fixture.entry(1, 200, EntryClass::Kept).unwrap();
    assert!(!fixture.holds(1) && !fixture.holds(2));
    assert_eq!(fixture.entry(2, 1_000, EntryClass::Kept), Err(EntryFull));
    lent.iter().for_each(|lent| {
        fixture.release(lent.lease);
    });
    fixture.entry(2, 1_000, EntryClass::Kept).unwrap();
}

#[test]
fn expired_entries_are_reported_but_not_removed() {
    let mut fixture = fixture();
    let timed = |number, ms| Entry {
        expires: Some(Now(ms)),
        ..entry(number, 10, EntryClass::Kept)
    };
    fixture.with_entries(|entries| {
        entries.put(AT, &[1], timed(1, 2_000)).unwrap();
        entries.put(AT, &[2], timed(2, 1_500)).unwrap();
        entries.put(EntryBox(3), &[1], timed(1, 1_800)).unwrap();
        entries.put(EntryBox(4), &[1], timed(1, 9_000)).unwrap();
    });
    fixture.later(1_000);
    fixture.event(Event::Tick);
    let now = fixture.now;
    let due = fixture.with_entries(|entries| {
        assert_eq!(entries.due_boxes(now, 9), [AT, EntryBox(3)]);
        assert_eq!(entries.due_boxes(now, 1), [AT]);
        assert_eq!(entries.due(AT, Now(1_499), 9), Vec::<Arc<[u8]>>::new());
        entries.due(AT, now, 9)
    });
    assert_eq!(due, [Arc::from([2]), Arc::from([1])]);
    assert!(fixture.value(1).is_some());
    fixture.with_entries(|entries| {
        assert!(entries.set_expires(AT, &[2], None));
        assert!(entries.set_expires(AT, &[1], Some(Now(9_500))));
        assert!(!entries.set_expires(AT, &[9], None));
        assert_eq!(entries.due_boxes(now, 9), [EntryBox(3)]);
        assert!(entries.remove(EntryBox(3), &[1]));
        assert!(!entries.remove(EntryBox(3), &[1]));
        assert_eq!(entries.due_boxes(Now(9_499), 9), [EntryBox(4)]);
    });
}

#[test]
fn a_box_is_listed_in_the_order_of_its_keys_part_by_part() {
    let mut fixture = Fixture::pages(1 << 10);
    for number in [9, 3, 200, 7] {
        fixture.entry(number, 100, EntryClass::Cached).unwrap();
    }
    fixture.with_entries(|entries| {
        let other = entry(1, 1, EntryClass::Kept);
        entries.put(EntryBox(8), &[5], other).unwrap();
        let (mut after, mut seen) = (None::<Arc<[u8]>>, Vec::new());
        loop {
            // The limit is below one entry's size, but a page still has one.
            let page = entries.page(AT, after.as_deref(), 1);
            assert!(page.entries.len() <= 1);
            after = page
                .entries
                .last()
                .map(|(key, _)| Arc::clone(key))
                .or(after);
            seen.extend(page.entries.iter().map(|(key, _)| key[0]));
            if page.is_last {
                break;
            }
        }
        assert_eq!(seen, [3, 7, 9, 200]);
        let two = usize::try_from(2 * (101 + crate::entry::ENTRY_OVERHEAD_BYTES)).unwrap();
        assert_eq!(entries.page(AT, Some(&[3]), two).entries.len(), 2);
        assert_eq!(entries.box_after(None), Some(AT));
        assert_eq!(entries.box_after(Some(AT)), Some(EntryBox(8)));
        assert_eq!(entries.box_after(Some(EntryBox(8))), None);
    });
}

#[test]
fn clear_affects_one_box_and_prefix_removal_is_incremental() {
    let mut fixture = Fixture::pages(1 << 10);
    fixture.with_entries(|entries| {
        for key in [&b"a1"[..], b"a2", b"a3", b"b1", b""] {
            let entry = entry(1, 10, EntryClass::Kept);
            entries.put(AT, key, entry.clone()).unwrap();
            entries.put(EntryBox(8), key, entry).unwrap();
        }
        assert_eq!(entries.remove_beginning(AT, b"a", 2), 2);
        assert_eq!(entries.remove_beginning(AT, b"a", 2), 1);
        assert_eq!(entries.remove_beginning(AT, b"a", 2), 0);
        assert!(entries.get(AT, b"b1").is_some() && entries.get(AT, b"").is_some());
        assert_eq!(entries.clear(AT), 2);
        assert_eq!(entries.clear(AT), 0);
    });
    assert_eq!(fixture.shard.stats().entries, 5);
}

#[test]
fn a_purge_of_a_domain_touches_no_entries() {
    let mut fixture = fixture();
    fixture.entry(1, 10, EntryClass::Kept).unwrap();
    let purge = Event::Purge {
        ticket: TICKET,
        arena: ARENA,
    };
    let purged = Effect::Purged {
        ticket: TICKET,
        blocks: 0,
    };
    assert_eq!(fixture.event(purge), [purged]);
    assert!(fixture.value(1).is_some());
}

#[test]
fn a_large_box_keeps_its_order_and_totals_while_keys_come_and_go() {
    let key = |number: u32| [&[7; 32][..], number.to_string().as_bytes()].concat();
    let shuffled = || (0..3_000).map(|number| number * 1_999 % 3_000);
    let (mut fixture, is_removed) = (Fixture::pages(1 << 14), |it: &u32| {
        (1_000..2_500).contains(it)
    });
    fixture.with_entries(|entries| {
        entries.set_counted(AT, true);
        for number in shuffled() {
            let entry = entry(1, 1, EntryClass::Cached);
            entries.put(AT, &key(number), entry).unwrap();
        }
        let before = entries.removals(AT, &key(1_000));
        for number in shuffled().filter(is_removed) {
            assert!(entries.remove(AT, &key(number)));
        }
        assert_ne!(entries.removals(AT, &key(1_000)), before);
        let mut listed: Vec<Vec<u8>> = Vec::new();
        loop {
            let page = entries.page(AT, listed.last().map(Vec::as_slice), 20_000);
            listed.extend(page.entries.iter().map(|it| it.0.to_vec()));
            if page.is_last {
                break;
            }
        }
        let mut expected = Vec::from_iter(shuffled().filter(|it| !is_removed(it)).map(key));
        expected.sort();
        assert_eq!(listed, expected);
        assert_eq!(entries.totals(&[7; 32]).entries, 1_500);
        entries.set_counted(AT, false);
        assert_eq!(entries.totals(&[7; 32]).entries, 0);
    });
}

#[test]
fn appended_bytes_are_charged_and_read_with_the_value() {
    let mut fixture = fixture();
    fixture.entry(1, 2, EntryClass::Kept).unwrap();
    let before = fixture.shard.stats().usage.entry_bytes;
    fixture.with_entries(|entries| {
        entries.append(AT, &[1], b"ab", 8, None).unwrap();
        entries.append(AT, &[1], b"c", 9, Some(Now(5))).unwrap();
        let found = entries.get(AT, &[1]).unwrap();
        assert_eq!(*found.value, *b"\x01\x01abc");
        assert_eq!((found.version, found.expires), (9, Some(Now(5))));
        assert_eq!(entries.head(AT, &[1]).unwrap().1, 3);
    });
    assert_eq!(fixture.shard.stats().usage.entry_bytes, before + 3);
}
