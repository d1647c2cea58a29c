//! The slot map: for each slot, its committed owner and in-sync set, and the target nodes that the plan names.
//!
//! An epoch only increases, only a claim founds a slot, and every set names distinct nodes that are members.
//!
//! # Shape
//! There are 256 reference-counted chunks of 64 slots. A change copies one chunk, and two views are compared by comparing
//! pointers.

mod change;
mod codec;
mod stage;
mod totals;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub(super) use codec::{SLOTS_PIECES, SlotsRebuild, piece};
use serde::Serialize;
pub use stage::SlotsStage;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_wire::{Incarnation, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::totals::SlotTotals;
use super::member::{MemberState, Members};
use crate::Epoch;
use crate::replica::{Ownership, SlotTarget};

/// Maximum in-sync replicas, and maximum target nodes, per slot.
pub const COPIES_MAX: usize = 8;

/// The number of slots in one chunk of the slot map.
const CHUNK_SLOTS: u16 = 64;
const CHUNKS: u16 = SLOT_COUNT / CHUNK_SLOTS;
const _: () = assert!(CHUNKS * CHUNK_SLOTS == SLOT_COUNT);

/// The metadata record of one slot: its ownership and its target nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotRecord {
    /// The committed ownership of the slot's entries. Epoch 0 means that it was never claimed.
    pub ownership: Ownership,
    /// The nodes that should hold the slot, the target owner first. Empty before the first plan.
    pub targets: Arc<[NodeId]>,
}

impl Default for SlotRecord {
    fn default() -> Self {
        Self {
            ownership: Ownership {
                epoch: Epoch(0),
                founded: Epoch(0),
                in_sync: Vec::new(),
            },
            targets: Arc::default(),
        }
    }
}

impl SlotRecord {
    /// Whether the in-sync replicas are on the target nodes, and the owner is the target owner.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let members = &self.ownership.in_sync;
        let owner = members.first().map(|owner| owner.node);
        owner == self.targets.first().copied()
            && members.len() == self.targets.len()
            && members
                .iter()
                .all(|member| self.targets.contains(&member.node))
    }

    /// Whether the record satisfies the invariants that commands maintain.
    fn is_valid(&self, members: &Members) -> bool {
        let Ownership {
            epoch,
            founded,
            in_sync,
        } = &self.ownership;
        let nodes = in_sync.iter().map(|member| member.node);
        let is_down = |node| {
            members
                .get(node)
                .is_some_and(|record| record.state == MemberState::Down)
        };
        founded <= epoch
            && (epoch.0 == 0) == (founded.0 == 0)
            && (epoch.0 > 0 || in_sync.is_empty())
            && are_few_and_distinct(nodes.clone())
            && are_few_and_distinct(self.targets.iter().copied())
            && in_sync.iter().all(|member| members.has_shard(*member))
            // A replica that is down stays in the set only if no other has the data.
            && (in_sync.len() <= 1 || !nodes.into_iter().any(is_down))
    }
}

fn are_few_and_distinct(mut nodes: impl ExactSizeIterator<Item = NodeId>) -> bool {
    let mut seen = BTreeSet::new();
    nodes.len() <= COPIES_MAX && nodes.all(|node| seen.insert(node))
}

/// The shard that hosts a slot, on a node whose shards have equal weights.
#[must_use]
pub fn slot_shard(slot: u16, shards: u16) -> Option<u16> {
    (0..shards).max_by_key(|shard| xxh3_64_with_seed(&slot.to_le_bytes(), u64::from(*shard)))
}

/// One node's slot counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SlotCounts {
    /// Slots that the node owns.
    pub owned: u32,
    /// Slots of which the node is an in-sync follower.
    pub following: u32,
    /// Slots of which the node is the target owner.
    pub target_owned: u32,
    /// Slots of which the node is a target follower.
    pub target_following: u32,
    /// Slots of which the node is a target but not yet an in-sync replica.
    pub arriving: u32,
    /// Slots of which the node is an in-sync replica but not a target.
    pub leaving: u32,
}

/// The slot map: the record of every slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slots {
    chunks: Vec<Arc<[SlotRecord]>>,
    plan: u64,
    revision: u64,
    totals: SlotTotals,
}

impl Default for Slots {
    fn default() -> Self {
        let chunk: Arc<[SlotRecord]> = vec![SlotRecord::default(); usize::from(CHUNK_SLOTS)].into();
        Self {
            chunks: vec![chunk; usize::from(CHUNKS)],
            plan: 0,
            revision: 0,
            totals: SlotTotals {
                ownerless: SLOT_COUNT.into(),
                ..SlotTotals::default()
            },
        }
    }
}

impl SlotRecord {
    /// The nodes that should hold the slot's entries, given which members are up.
    #[must_use]
    pub fn target(&self, members: &Members) -> SlotTarget {
        SlotTarget::new(&self.targets, |node| {
            let member = members.get(*node);
            member.is_some_and(|member| member.state == MemberState::Up)
        })
    }
}

impl Slots {
    /// The replicas that the plan names for a slot; `None` unless each of their nodes is up and has registered all its shards.
    #[must_use]
    pub fn planned_replicas(&self, slot: u16, members: &Members) -> Option<Vec<Incarnation>> {
        let replica = |&node: &NodeId| {
            let member = members.get(node).filter(|it| it.state == MemberState::Up)?;
            let shards = member.capacity.shards;
            let boot = *member.shards.get(&slot_shard(slot, shards)?)?;
            (member.shards.len() == usize::from(shards)).then_some(Incarnation { node, boot })
        };
        let targets = &self.get(slot).filter(|it| !it.targets.is_empty())?.targets;
        targets.iter().map(replica).collect()
    }

    /// The record of a slot; `None` if the number is out of range.
    #[must_use]
    pub fn get(&self, slot: u16) -> Option<&SlotRecord> {
        let chunk = self.chunks.get(usize::from(slot / CHUNK_SLOTS))?;
        chunk.get(usize::from(slot % CHUNK_SLOTS))
    }

    /// Every slot in order.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &SlotRecord)> {
        (0..SLOT_COUNT).zip(self.chunks.iter().flat_map(|chunk| chunk.iter()))
    }

    /// The slot ranges that may differ between two views; all other slots are equal. Compares only chunk pointers.
    pub(crate) fn changed_chunks<'a>(
        old: &'a Self,
        new: &'a Self,
    ) -> impl Iterator<Item = Range<u16>> + 'a {
        let chunks = (0..CHUNKS).zip(old.chunks.iter().zip(&new.chunks));
        chunks
            .filter(|(_, (old, new))| !Arc::ptr_eq(old, new))
            .map(|(chunk, _)| chunk * CHUNK_SLOTS..(chunk + 1) * CHUNK_SLOTS)
    }

    /// The slots that differ between two views, with their new records. Every change of a slot's replicas raises its epoch.
    pub fn changed<'a>(
        old: &'a Self,
        new: &'a Self,
    ) -> impl Iterator<Item = (u16, &'a SlotRecord)> + 'a {
        let slots = Self::changed_chunks(old, new).flatten();
        slots.filter_map(|slot| {
            let old = old.get(slot)?;
            let new = new.get(slot)?;
            let is_same = old.ownership.epoch == new.ownership.epoch && old.targets == new.targets;
            (!is_same).then_some((slot, new))
        })
    }

    /// The number of the current slot plan; grows with every part of a plan that is staged.
    #[must_use]
    pub const fn plan(&self) -> u64 {
        self.plan
    }

    /// A counter that grows with every change of a slot or of the plan.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// The slot counts per node. Nodes without current or target slots are omitted.
    #[must_use]
    pub const fn counts(&self) -> &BTreeMap<NodeId, SlotCounts> {
        &self.totals.nodes
    }

    /// The number of slots whose replicas do not yet match the plan.
    #[must_use]
    pub const fn unsettled(&self) -> u32 {
        self.totals.unsettled
    }

    /// The number of slots without an in-sync replica. Their next owner starts empty.
    #[must_use]
    pub const fn ownerless(&self) -> u32 {
        self.totals.ownerless
    }

    pub(super) fn is_valid(&self, members: &Members) -> bool {
        self.iter().all(|(_, record)| record.is_valid(members))
    }

    /// Changes a slot's record; none for a number that is no slot.
    fn update<T>(&mut self, slot: u16, change: impl FnOnce(&mut SlotRecord) -> T) -> Option<T> {
        let chunk = self.chunks.get_mut(usize::from(slot / CHUNK_SLOTS))?;
        let record = Arc::make_mut(chunk).get_mut(usize::from(slot % CHUNK_SLOTS))?;
        self.totals.remove(record);
        let changed = change(record);
        self.totals.add(record);
        Some(changed)
    }
}
