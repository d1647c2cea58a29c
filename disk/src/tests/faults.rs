//! Random operations and faults against a model. `PROPTEST_CASES` runs more of them.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use proptest::prelude::*;
use ultrakv_cache::Codec;

use super::*;
use crate::Observer;

const KEYS: u32 = 40;
const BUDGET: u64 = 96 << 10;

#[derive(Clone, Debug)]
enum Step {
    Offer(u32, usize),
    Write,
    Use(u32),
    Delete(u32),
    Sync,
    Maintain,
    Fail {
        after: u32,
        count: u32,
    },
    Capacity(Option<u64>),
    ReadOnly(bool),
    Flip(usize),
    Truncate(usize),
    Kill,
    /// A power cut. The bits select the unsynced sectors that survive.
    PowerCut(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => (0..KEYS, 1..9_000_usize).prop_map(|(key, length)| Step::Offer(key, length)),
        30 => Just(Step::Write),
        20 => (0..KEYS).prop_map(Step::Use),
        10 => (0..KEYS).prop_map(Step::Delete),
        4 => Just(Step::Sync),
        4 => Just(Step::Maintain),
        3 => (0..12_u32, 1..8_u32).prop_map(|(after, count)| Step::Fail { after, count }),
        1 => prop::option::of(BUDGET / 2..BUDGET).prop_map(Step::Capacity),
        2 => prop::bool::weighted(0.3).prop_map(Step::ReadOnly),
        1 => any::<usize>().prop_map(Step::Flip),
        1 => any::<usize>().prop_map(Step::Truncate),
        2 => Just(Step::Kill),
        2 => any::<u64>().prop_map(Step::PowerCut),
    ]
}

/// The blocks that the directory would list.
#[derive(Debug, Default)]
pub(super) struct Listed(pub(super) Mutex<BTreeSet<BlockKey>>);

impl Observer for Listed {
    fn added(&self, key: &BlockKey, _: u16, _: Codec) {
        self.0.lock().insert(*key);
    }

    fn removed(&self, key: &BlockKey, _: u16) {
        self.0.lock().remove(key);
    }
}

struct World {
    storage: Arc<Simulated>,
    store: Store,
    listed: Arc<Listed>,
    /// The payloads that were offered under each key since its last confirmed deletion.
    offered: BTreeMap<u32, Vec<Vec<u8>>>,
    versions: u8,
}

impl World {
    fn restart(&mut self) {
        self.storage.fail(0, 0);
        self.storage.set_read_only(false);
        (self.store, self.listed) = (start(&self.storage, BUDGET), Arc::default());
        self.store
            .activate(Some(Arc::<Listed>::clone(&self.listed)));
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            cursor = self.store.announce(from, 5);
        }
        (0..KEYS).for_each(|number| self.check_read(number));
    }

    fn check_read(&self, number: u32) {
        if let Some((_, payload)) = self.store.read(&key(number), NOW) {
            let allowed = self.offered.get(&number);
            assert!(
                allowed.is_some_and(|all| all.contains(&payload)),
                "block {number}"
            );
        }
    }

    fn damage(&self, choice: usize, change: impl FnOnce(&mut Vec<u8>, usize)) {
        let mut files = self.storage.list().unwrap();
        files.retain(|(_, length)| *length > 0);
        if let Some((name, _)) = files.get(choice % files.len().max(1)) {
            self.storage
                .damage(name, |bytes| change(bytes, (choice >> 8) % bytes.len()));
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Offer(number, length) => {
                self.versions = self.versions.wrapping_add(1);
                let block = block(number, self.versions, length);
                self.offered
                    .entry(number)
                    .or_default()
                    .push(block.1.clone());
                offer(&self.store, block);
            }
            Step::Write => _ = self.store.write_queued(NOW),
            Step::Use(number) => {
                self.store.touch(&key(number));
                self.check_read(number);
            }
            Step::Delete(number) => {
                self.store.forget(&key(number), NOW);
                assert_eq!(self.store.read(&key(number), NOW), None);
                if self.store.erase(&[key(number)]) {
                    self.offered.remove(&number);
                }
            }
            Step::Sync => self.store.sync_full_segment(),
            Step::Maintain => self.store.maintain(NOW),
            Step::Fail { after, count } => self.storage.fail(after, count),
            Step::Capacity(bytes) => self.storage.set_capacity(bytes),
            Step::ReadOnly(is_read_only) => self.storage.set_read_only(is_read_only),
            Step::Flip(choice) => self.damage(choice, |bytes, at| bytes[at] ^= 4),
            Step::Truncate(choice) => self.damage(choice, Vec::truncate),
            Step::Kill => self.restart(),
            Step::PowerCut(mut bits) => {
                self.storage.cut_power(|| {
                    bits = bits.rotate_left(1);
                    bits & 3 != 0
                });
                self.restart();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_fault_gives_wrong_bytes_or_brings_a_deleted_block_back(steps in prop::collection::vec(step(), 1..300)) {
        let storage = Arc::new(Simulated::default());
        let store = start(&storage, BUDGET);
        let mut world = World { storage, store, listed: Arc::default(), offered: BTreeMap::new(), versions: 0 };
        for step in [Step::Kill].into_iter().chain(steps).chain([Step::PowerCut(0)]) {
            world.take(step);
            let held = (0..KEYS).map(key).filter(|key| world.store.find(key, NOW).is_some());
            prop_assert_eq!(&held.collect::<BTreeSet<_>>(), &*world.listed.0.lock());
        }
    }
}
